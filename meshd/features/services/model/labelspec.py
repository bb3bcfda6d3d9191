"""Parses and writes the container label that declares a service, as in "web 80:8000 affinity". No I/O."""

import re
from collections import defaultdict
from collections.abc import Collection
from typing import NamedTuple

from meshd.core.plan import portadvice
from meshd.errors import BadRequest
from meshd.features.services.model import checkinput, checkspec, spec
from meshd.features.services.model.spec import Settings
from meshd.model import Service

LABEL = "meshd.service"
FORM = (
    "[NAME] PORT[:BACKEND_PORT]... [publish=[ADDRESS:]HOST_PORT:PORT[@HOST,...|@*]] [https=HOST_NAME] "
    "[check=CHECK] [check-host|timeout|interval|failures|successes=VALUE] [affinity] [spread] "
    "[lan-address=ADDRESS] [network=NETWORK]"
)
REPEATABLE = ("publish", "https", "lan-address")
UNUSABLE = "?"  # the ``Endpoint.declares`` of a container whose label is invalid or not yet applied

_PORT = re.compile(r"[0-9]+(-[0-9]+)?([:/].*)?")
_PORT_WITH_HOSTS = re.compile(r"( publish=[^ @]+)(?:@([^ ]+))?")
_NAME_OR_RANGE = re.compile(r"([0-9]{1,63})-([0-9]{1,63})")
_PROTOCOLS = ("tcp", "udp", "sctp")
_KEYWORDS = (*_PROTOCOLS, "port", "ports", "expose", "publish", "spread")
_RANGE_LOWEST = 20  # no range of ports starts lower, so "1-2" is a name


class Declaration(NamedTuple):
    """A parsed service label."""

    name: str
    settings: Settings
    network: str  # the network to create the service on; "" for every meshd network of the container


def parse(text: str, default_name: str) -> Declaration:
    """Parse a container's service label. Raises BadRequest.

    If the label gives no service name, ``default_name`` is used.
    """
    words = text.split()
    name = default_name
    if text.lstrip().startswith(("'", '"')):
        raise BadRequest("its value includes quotes", f"omit the quotes after {LABEL}= in a list of labels")
    if any(_PORT.fullmatch(word.partition(",")[0]) for word in words if "," in word):
        raise BadRequest("it has a comma after a port", "separate ports and options with spaces")
    if _starts_with_name(words):
        name = words.pop(0)
        _check_is_name(name, [*filter(_PORT.fullmatch, words)], default_name)
    ports = []
    options: dict[str, list[str]] = {key: [] for key in (*REPEATABLE, "network", *checkspec.LABEL_KEYS)}
    for word in words:
        key, _, value = word.partition("=")
        if _PORT.fullmatch(word):
            ports.append(word)
        elif value and key in options and (key in REPEATABLE or not options[key]):
            options[key].append(value)
        elif word not in ("affinity", "spread"):
            raise BadRequest(
                f"{word[:80]!r} is unknown or repeated", _unknown_word_hint(word, ports, options)
            )
    if not ports:
        raise BadRequest("it names no port", portadvice.port_syntax_hint(text) or f"write {FORM}")
    if not name:
        raise BadRequest("it names no service", "outside Compose, start the label with the service's name")
    wanted = Settings(
        tuple(ports), (), tuple(options["publish"]), checkspec.from_label(options), "affinity" in words
    )._replace(
        https=tuple(options["https"]), spread="spread" in words, lan_addresses=tuple(options["lan-address"])
    )
    return Declaration(spec.parse_name(name), spec.parse_settings(wanted), "".join(options["network"]))


def _check_is_name(word: str, ports: list[str], default_name: str) -> None:
    """Raise BadRequest if a label's first word is probably not meant as the service's name."""
    what = f"{word[:80]!r} would be the service's name"
    lower = word.lower()
    if (ends := _NAME_OR_RANGE.fullmatch(word)) and word != default_name:
        if _RANGE_LOWEST <= int(ends[1]) < int(ends[2]) <= spec.PORT_HIGHEST:
            raise BadRequest(what, f"for a range of ports, write {word}/tcp")
    elif lower in _KEYWORDS and (bare := next((each[:80] for each in ports if "/" not in each), "")):
        if lower in _PROTOCOLS:
            meant = f"{bare}/{lower}"
        else:
            published = f"{bare.rpartition(':')[2]} publish={bare}"
            meant = {"publish": published, "spread": f"{bare} spread"}.get(lower, bare)
        # Outside Compose, the label must start with a name.
        if lower in _PROTOCOLS or default_name not in ("", lower):
            raise BadRequest(what, f"write {meant}; for a service of that name, write {word} {bare}/tcp")


def _unknown_word_hint(word: str, ports: list[str], options: dict[str, list[str]]) -> str:
    """Say what to write instead of an unknown word, given the ports and options before it."""
    key, _, value = word[:80].partition("=")
    if word.lower() in _PROTOCOLS:
        return f"write {ports[-1][:80].partition('/')[0] if ports else 'PORT'}/{word.lower()}"
    if (switch := key.lower().removeprefix("session")) in ("affinity", "spread"):
        return f"write just {switch} to turn it on, and nothing to leave it off"
    if "published=" in word and (meant := portadvice.to_meshd_port_syntax(word)):
        return f"write {meant.partition(':')[2]} publish={meant}"
    if key in ("port", "ports") and (meant := portadvice.to_meshd_port_syntax(value)):
        return f"write just {meant}"
    if options["check"] and (
        word.startswith("/") or re.match(r"(?i)\W*(cmd|curl|wget)", options["check"][0])
    ):
        return "a check is one word and runs no command, as in check=http:8000:/ready"
    hint = (
        ""
        if key in options
        else checkinput.foreign_setting_hint(word, "check-") or portadvice.port_syntax_hint(word)
    )
    return hint or f"write {FORM}"


def _starts_with_name(words: list[str]) -> bool:
    # "1-2 80" was a name and a port before there were ranges.
    if words and _NAME_OR_RANGE.fullmatch(words[0]):
        return any(map(_PORT.fullmatch, words[1:]))
    return bool(words) and not _PORT.fullmatch(words[0]) and "=" not in words[0] and words[0] != "affinity"


def format_label(name: str, settings: Settings) -> str:
    """Return the label that declares a service with these settings. Labels that mean the same are equal."""
    words = [name, *settings.ports]  # their order matters: health checks use the first TCP port
    words += (f"publish={each}" for each in sorted(settings.published))
    words += (f"https={each}" for each in settings.https)
    words += (f"lan-address={each}" for each in settings.lan_addresses)
    words += checkspec.to_label(settings.check)
    return " ".join(words + ["affinity"] * settings.affinity + ["spread"] * settings.spread)


def with_merged_hosts(labels: Collection[str]) -> dict[str, str]:
    """Map each label, in its normal form, to one whose ports are open on the hosts that any label names.

    So a new replica's host opens the ports at once, even if an outdated replica is on a failed host.
    Raises BadRequest.
    """
    hosts = defaultdict[str, set[str]](set)
    for label in labels:
        for port, names in _PORT_WITH_HOSTS.findall(label):
            hosts[port].update(filter(None, names.split(",")))

    def with_all_hosts(found: re.Match[str]) -> str:
        port, names = found.groups()
        if "*" in hosts[port] and names in (None, "*"):
            return f"{port}@*"
        return f"{port}@{','.join(sorted(hosts[port] - {'*'}))}" if names else port

    merged = {}
    for label in labels:
        text = _PORT_WITH_HOSTS.sub(with_all_hosts, label)
        merged[label] = label if text == label else format_label(*parse(text, "")[:2])
    return merged


def label_for_service(service: Service) -> str:
    """Return the label that would declare a service as it is now, apart from its selector."""
    return format_label(service.name, spec.settings_of(service))


def is_managed_by_label(service: Service) -> bool:
    """Return whether a label created the service, and nobody has changed it since a label last did.

    Comparing the settings also detects a change that was made on a host with an earlier version of meshd.
    """
    return not service.selector and service.label == label_for_service(service)


def update_command_flags(service: Service, wanted: Settings) -> list[str]:
    """Return the `meshctl service update` flags that give a service a label's settings."""
    flags = []
    for option, declared, has in (
        ("port", wanted.ports, service.ports),
        ("publish", sorted(wanted.published), sorted(spec.settings_of(service).published)),
        ("https", wanted.https, service.https),
        ("lan-address", wanted.lan_addresses, service.lan_addresses),
    ):
        if declared != has:
            flags += [word for value in declared for word in (f"--{option}", value)] or [f"--no-{option}"]
    flags += checkspec.update_command_flags(service.check, wanted.check)
    if wanted.affinity != service.affinity:
        flags.append("--affinity" if wanted.affinity else "--no-affinity")
    if wanted.spread != service.spread:
        flags.append("--spread" if wanted.spread else "--no-spread")
    return flags
