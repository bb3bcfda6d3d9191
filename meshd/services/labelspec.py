"""Parses and writes the container label that declares a service, as in "web 80:8000 affinity". No I/O."""

import re
from typing import NamedTuple

from meshd.errors import BadRequest
from meshd.model import Service
from meshd.services import checkspec, spec
from meshd.services.spec import Settings

LABEL = "meshd.service"
FORM = (
    "[NAME] PORT[:BACKEND_PORT]... [publish=[ADDRESS:]HOST_PORT:PORT] [https=HOST_NAME] [check=CHECK] "
    "[check-host|timeout|interval|failures|successes=VALUE] [affinity] [spread] [lan-address=ADDRESS] "
    "[network=NETWORK]"
)
REPEATABLE = ("publish", "https", "lan-address")
UNUSABLE = "?"  # the ``Endpoint.declares`` of a container whose label is invalid or not yet applied

_PORT = re.compile(r"[0-9]+(-[0-9]+)?([:/].*)?")
_NAME_OR_RANGE = re.compile(r"[0-9]+-[0-9]+")


class Declaration(NamedTuple):
    """A parsed service label."""

    name: str
    settings: Settings
    network: str  # the network to create the service on; "" for every meshd network of the container


def parse(text: str, default_name: str) -> Declaration:
    """Parse a container's service label. Raises BadRequest.

    If the label gives no service name, ``default_name`` is used.
    """
    words, name = text.split(), default_name
    if text.lstrip().startswith(("'", '"')):
        raise BadRequest("its value includes quotes", f"omit the quotes after {LABEL}= in a list of labels")
    if any(_PORT.fullmatch(word.partition(",")[0]) for word in words if "," in word):
        raise BadRequest("it has a comma after a port", "separate ports and options with spaces")
    if _starts_with_name(words):
        name = words.pop(0)
    ports = []
    options: dict[str, list[str]] = {key: [] for key in (*REPEATABLE, "network", *checkspec.LABEL_KEYS)}
    for word in words:
        key, _, value = word.partition("=")
        if _PORT.fullmatch(word):
            ports.append(word)
        elif value and key in options and (key in REPEATABLE or not options[key]):
            options[key].append(value)
        elif word not in ("affinity", "spread"):
            raise BadRequest(f"{word[:80]!r} is unknown or repeated", f"write {FORM}")
    if not ports:
        raise BadRequest("it names no port", f"write {FORM}")
    if not name:
        raise BadRequest("it names no service", "outside Compose, start the label with the service's name")
    wanted = Settings(
        tuple(ports), (), tuple(options["publish"]), checkspec.from_label(options), "affinity" in words
    )._replace(
        https=tuple(options["https"]), spread="spread" in words, lan_addresses=tuple(options["lan-address"])
    )
    return Declaration(spec.parse_name(name), spec.parse_settings(wanted), "".join(options["network"]))


def _starts_with_name(words: list[str]) -> bool:
    if words and _NAME_OR_RANGE.fullmatch(
        words[0]
    ):  # "1-2 80" was a name and a port before there were ranges
        return any(map(_PORT.fullmatch, words[1:]))
    return bool(words) and not _PORT.fullmatch(words[0]) and "=" not in words[0] and words[0] != "affinity"


def text(name: str, settings: Settings) -> str:
    """Return the label that declares a service with these settings. Labels that mean the same are equal."""
    words = [name, *settings.ports]  # their order matters: health checks use the first TCP port
    words += (f"publish={each}" for each in sorted(settings.published))
    words += (f"https={each}" for each in settings.https)
    words += (f"lan-address={each}" for each in settings.lan_addresses)
    words += checkspec.to_label(settings.check)
    return " ".join(words + ["affinity"] * settings.affinity + ["spread"] * settings.spread)


def text_of(service: Service) -> str:
    """Return the label that would declare a service as it is now, apart from its selector."""
    return text(service.name, spec.settings_of(service))


def follows_label(service: Service) -> bool:
    """Return whether a label created the service, and nobody has changed it since a label last did.

    Comparing the settings also detects a change that was made on a host with an earlier version of meshd.
    """
    return not service.selector and service.label == text_of(service)


def update_flags(service: Service, wanted: Settings) -> list[str]:
    """Return the `meshctl service update` flags that give a service a label's settings."""
    flags = []
    for option, declared, has in (
        ("port", wanted.ports, service.ports),
        ("publish", sorted(wanted.published), sorted(service.published)),
        ("https", wanted.https, service.https),
        ("lan-address", wanted.lan_addresses, service.lan_addresses),
    ):
        if declared != has:
            flags += [word for value in declared for word in (f"--{option}", value)] or [f"--no-{option}"]
    flags += checkspec.update_flags(service.check, wanted.check)
    if wanted.affinity != service.affinity:
        flags.append("--affinity" if wanted.affinity else "--no-affinity")
    if wanted.spread != service.spread:
        flags.append("--spread" if wanted.spread else "--no-spread")
    return flags
