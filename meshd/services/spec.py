"""Parses and validates the settings of a service. No I/O."""

import functools
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated, NamedTuple

import msgspec

from meshd.errors import BadRequest
from meshd.model import Network, Service
from meshd.plan.firewall import isolates_ports
from meshd.services import checkspec
from meshd.state import labels
from meshd.state.networks import vips
from meshd.state.networks.lan import LAN_DRIVERS

SERVICES_MAX = 16_384  # limit on the services that one host knows, across all networks
PORTS_MAX = 32  # limit on a service's ports, and separately on its published ports
HOST_NAMES_MAX = 32  # limit on the HTTPS host names of a service
PORT_HIGHEST = 65_535
PROTOCOLS = {"tcp": 6, "udp": 17}

_NAME = re.compile(r"[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?")
_DNS_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_HOST_NAME = re.compile(rf"(?=.{{1,253}}\Z){_DNS_LABEL}(\.{_DNS_LABEL})*")
_PORT = re.compile(r"([0-9]{1,5})(?::([0-9]{1,5}))?(?:/([A-Za-z]+))?")

Text = Annotated[str, msgspec.Meta(max_length=255)]


class ServiceRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/services."""

    network: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
    name: Text
    ports: tuple[Text, ...]  # PORT[:BACKEND_PORT][/udp]
    # The KEY=VALUE labels that backends must have. If there are none, the backends are the endpoints that
    # have the service's name as their name or alias.
    selector: tuple[Text, ...] = ()
    published: tuple[Text, ...] = ()  # HOST_PORT[:PORT][/udp]
    check: Text = ""  # "tcp[:PORT]", "http[:PORT]:/PATH", or "" for none
    affinity: bool = False
    https: tuple[Text, ...] = ()  # the host names under which Traefik serves the first TCP port


class ServiceUpdate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of PATCH /v1/services/{service}. A field that is given replaces the whole setting."""

    ports: tuple[Text, ...] | None = None
    selector: tuple[Text, ...] | None = None
    published: tuple[Text, ...] | None = None
    check: Text | None = None
    affinity: bool | None = None
    https: tuple[Text, ...] | None = None


class Settings(NamedTuple):
    """The settings of a service that an update can change, in the form that its record stores."""

    ports: tuple[str, ...]
    selector: tuple[str, ...]
    published: tuple[str, ...]
    check: str
    affinity: bool
    https: tuple[str, ...] = ()


class PortMap(NamedTuple):
    """A port mapping: service port -> backend port or, for a published port, host port -> service port."""

    port: int
    target: int
    protocol: str  # "tcp" or "udp"

    def __str__(self) -> str:
        return f"{self.port}:{self.target}/{self.protocol}"


def parse_name(text: str) -> str:
    """Validate a service's name and return it in lower case. Raises BadRequest."""
    if not (text.isascii() and _NAME.fullmatch(text.lower())):
        raise BadRequest(
            f"name: {text[:80]!r} is not a valid service name",
            "use 1 to 63 letters, digits, '-' and '_', with a letter or digit at each end",
        )
    return text.lower()


def parse_settings(wanted: ServiceRequest | Settings) -> Settings:
    """Validate settings and normalise their spelling. Raises BadRequest."""
    ports = _parse_ports("port", wanted.ports, "PORT[:BACKEND_PORT][/udp], such as 80:8000 or 53/udp")
    published = _parse_ports("publish", wanted.published, "HOST_PORT[:PORT][/udp], such as 8080:80")
    if not ports:
        raise BadRequest("port: a service needs at least one port", "add one, such as --port 80:8000")
    served = {(each.port, each.protocol) for each in ports}
    for each in published:
        if (each.target, each.protocol) not in served:
            raise BadRequest(
                f"publish: {each} leads to port {each.target}/{each.protocol}, which the service lacks",
                "its ports are " + ", ".join(f"{one.port}/{one.protocol}" for one in ports),
            )
    check = checkspec.parse(wanted.check) if wanted.check else None
    if check is not None and not check.port and all(each.protocol != "tcp" for each in ports):
        raise BadRequest(
            "check: the service has no TCP port to check",
            "name the backends' port, as in tcp:8000 or http:8000:/ready",
        )
    selector = labels.parse(label for text in wanted.selector for label in text.split(","))
    https = _parse_host_names(wanted.https)
    if https and all(each.protocol != "tcp" for each in ports):
        raise BadRequest(
            "https: the service has no TCP port", "add the port on which its backends serve HTTP"
        )
    return Settings(_texts(ports), selector, _texts(published), str(check or ""), wanted.affinity, https)


def is_host_name(text: str) -> bool:
    """Return whether a text is a plain DNS name in lower case, and so needs no quoting in a proxy's rule."""
    return _HOST_NAME.fullmatch(text) is not None


def settings_of(service: Service) -> Settings:
    """Return a service's current settings."""
    return Settings(
        service.ports, service.selector, service.published, service.check, service.affinity, service.https
    )


def check_network(network: Network, settings: Settings) -> None:
    """Raise BadRequest if the network cannot have a service with these settings."""
    if network.driver in LAN_DRIVERS:
        why = f"its {network.driver} endpoints' packets bypass the host"
    elif isolates_ports(network):
        why = "its endpoints are isolated from each other (isolate-ports)"
    elif network.driver == "overlay" and vips.packed(network):
        why = "its endpoints answer ARP themselves (option vip)"
    elif settings.published and network.internal:
        raise BadRequest(
            f"publish: network {network.name} is internal, so nothing outside may reach it",
            "leave out --publish, or create the service on another network",
        )
    else:
        return
    raise BadRequest(f"network {network.name} cannot have services: {why}", "choose another network")


@functools.lru_cache(1024)
def port_maps(texts: tuple[str, ...]) -> tuple[PortMap, ...]:
    """Parse the port mappings in a service's record, skipping any that only a newer meshd can read."""
    found = []
    for text in texts:
        with suppress(BadRequest):
            found.append(_parse_port("port", text, ""))
    return tuple(found)


def check_port(service: Service) -> int | None:
    """Return the default port of a health check: the backend port of the service's first TCP port."""
    return next((each.target for each in port_maps(service.ports) if each.protocol == "tcp"), None)


def _texts(ports: Iterable[PortMap]) -> tuple[str, ...]:
    return tuple(map(str, ports))


def _parse_host_names(texts: tuple[str, ...]) -> tuple[str, ...]:
    if len(texts) > HOST_NAMES_MAX:
        raise BadRequest(f"https: {len(texts)} host names were given; the limit is {HOST_NAMES_MAX}")
    for text in texts:
        if not (text.isascii() and is_host_name(text.lower())):
            raise BadRequest(
                f"https: {text[:80]!r} is not a valid host name",
                "write one name such as shop.example.com, in ASCII, without a scheme, port, path or wildcard",
            )
    return tuple(sorted({text.lower() for text in texts}))


def _parse_ports(option: str, texts: tuple[str, ...], form: str) -> list[PortMap]:
    if len(texts) > PORTS_MAX:
        raise BadRequest(f"{option}: {len(texts)} ports were given; the limit is {PORTS_MAX}")
    found: dict[tuple[int, str], PortMap] = {}
    for text in texts:
        one = _parse_port(option, text, form)
        other = found.setdefault((one.port, one.protocol), one)
        if other != one:
            raise BadRequest(f"{option}: port {one.port}/{one.protocol} is given twice: {other} and {one}")
    return list(found.values())


def _parse_port(option: str, text: str, form: str) -> PortMap:
    match = _PORT.fullmatch(text)
    if match is None:
        raise BadRequest(f"{option}: {text[:80]!r} is not a valid port", f"write it as {form}")
    port, target, protocol = int(match[1]), int(match[2] or match[1]), (match[3] or "tcp").lower()
    if protocol not in PROTOCOLS:
        raise BadRequest(f"{option}: {text[:80]!r}: the protocol must be tcp or udp")
    if not (0 < port <= PORT_HIGHEST and 0 < target <= PORT_HIGHEST):
        raise BadRequest(f"{option}: {text!r}: a port is a number from 1 to {PORT_HIGHEST}")
    return PortMap(port, target, protocol)
