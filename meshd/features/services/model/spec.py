"""Parses and validates the settings of a service. No I/O."""

import functools
import itertools
import re
from collections.abc import Iterable
from typing import Annotated, Any, NamedTuple

import msgspec

from meshd.config import PUBLISHED_PORTS_MAX
from meshd.core.plan import portranges
from meshd.core.plan.firewall_elements import isolates_ports
from meshd.core.plan.portranges import PortRangeMapping
from meshd.core.state import labels
from meshd.core.state.networks import switches, vips
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.errors import BadRequest
from meshd.features.services.model import checkinput, checkspec, lanspec
from meshd.model import Network, Service

SERVICES_MAX = 16_384  # limit on the services that one host knows, across all networks
PORTS_MAX = 32  # limit on a service's ports and port ranges, and separately on its published ones
HOST_NAMES_MAX = 32  # limit on the HTTPS host names of a service
PORT_HIGHEST = portranges.PORT_HIGHEST

_NAME = re.compile(r"[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?")
_DNS_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_HOST_NAME = re.compile(rf"(?=.{{1,253}}\Z){_DNS_LABEL}(\.{_DNS_LABEL})*")

TEXT_MAX_CHARS = 255  # the most that fits into a field of a record
Text = Annotated[str, msgspec.Meta(max_length=TEXT_MAX_CHARS)]


class ServiceRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/services."""

    network: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
    name: Text
    ports: tuple[Text, ...]  # PORT[:BACKEND_PORT][/udp], where each port may be a range FIRST-LAST
    # The KEY=VALUE labels that backends must have. If there are none, the backends are the endpoints that
    # have the service's name as their name or alias.
    selector: tuple[Text, ...] = ()
    published: tuple[
        Text, ...
    ] = ()  # [ADDRESS:]HOST_PORT[:PORT][/udp][@HOST,...|@*]; ADDRESS may be a subnet
    # "tcp[:PORT]" or "http[s][:PORT]:/PATH" and any settings, as in "http:/up timeout=5s"; "" for none.
    check: Text = ""
    affinity: bool = False
    https: tuple[Text, ...] = ()  # the host names under which Traefik serves the first TCP port
    spread: bool = False  # published ports use all backends, instead of preferring the called host's own
    # Unused addresses of the hosts' LAN. One host at a time answers for each, and serves the published ports.
    lan_addresses: tuple[Text, ...] = ()


class ServiceUpdate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of PATCH /v1/services/{service}. A field that is given replaces the whole setting."""

    ports: tuple[Text, ...] | None = None
    selector: tuple[Text, ...] | None = None
    published: tuple[Text, ...] | None = None
    check: Text | None = None
    affinity: bool | None = None
    https: tuple[Text, ...] | None = None
    spread: bool | None = None
    lan_addresses: tuple[Text, ...] | None = None


class Settings(NamedTuple):
    """The settings of a service that an update can change, in their normal form."""

    ports: tuple[str, ...]
    selector: tuple[str, ...]
    published: tuple[str, ...]
    check: str
    affinity: bool
    https: tuple[str, ...] = ()
    spread: bool = False
    lan_addresses: tuple[str, ...] = ()


class PortMap(NamedTuple):
    """One port of a service, and the backends' port that it leads to."""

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


def parse_settings(
    wanted: ServiceRequest | Settings, *, interim: bool = False, stored: Settings | None = None
) -> Settings:
    """Validate settings and normalise their spelling. Raises BadRequest.

    ``interim`` settings are a step of `apply`, during which a LAN address may lack its published ports.
    A value that is already ``stored`` is kept even if only an earlier version accepted it.
    """
    ports = _parse_ports("port", wanted.ports)
    published = _parse_ports("publish", wanted.published)
    if not ports:
        raise BadRequest("port: a service needs at least one port", "add one, such as --port 80:8000")
    for each in published:
        served = {port for part in portranges.map_to_backend_ports(each, ports) for port in part.ports}
        if lacking := next((each.target_port_of(port) for port in each.ports if port not in served), None):
            raise BadRequest(
                f"publish: {each} leads to port {lacking}/{each.protocol}, which the service lacks",
                "its ports are " + ", ".join(one.called() for one in ports),
            )
    check = _parse_check(wanted.check, stored) if wanted.check else None
    if check is not None and not check.port and all(each.protocol != "tcp" for each in ports):
        raise BadRequest(
            "check: the service has no TCP port to check",
            "name the backends' port, as in tcp:8000 or http:8000:/ready",
        )
    selector = labels.parse_selector(wanted.selector)
    https = stored.https if stored and wanted.https == stored.https else _parse_host_names(wanted.https)
    if https and all(each.protocol != "tcp" for each in ports):
        raise BadRequest(
            "https: the service has no TCP port", "add the port on which its backends serve HTTP"
        )
    lan_addresses = lanspec.parse(wanted.lan_addresses)
    if not interim:
        lanspec.require_published_port(lan_addresses, _format_ports(ports), _format_ports(published))
    return Settings(
        _format_ports(ports), selector, _format_ports(published), str(check or ""),
        wanted.affinity, https, wanted.spread,
        lan_addresses,
    )  # fmt: skip


def is_host_name(text: str) -> bool:
    """Return whether a text is a plain DNS name in lower case, and so needs no quoting in a proxy's rule."""
    return _HOST_NAME.fullmatch(text) is not None


def settings_of(service: Service) -> Settings:
    """Return a service's current settings."""
    stored = Settings(*(getattr(service, name) for name in Settings._fields))
    published = (each + portranges.EVERYWHERE * (each in service.everywhere) for each in service.published)
    return stored._replace(published=tuple(published)) if service.everywhere else stored


def record_fields(settings: Settings) -> dict[str, Any]:
    """Return the fields of ``Service`` that store these settings. This is the inverse of ``settings_of``."""
    published = tuple(each.removesuffix(portranges.EVERYWHERE) for each in settings.published)
    everywhere = tuple(each for each in published if each not in settings.published)
    return settings._asdict() | {"published": published, "everywhere": everywhere}


def check_network_supports(network: Network, settings: Settings) -> None:
    """Raise BadRequest if the network cannot have a service with these settings."""
    if network.driver in LAN_DRIVERS:
        why = f"its {network.driver} endpoints' packets bypass the host"
    elif isolates_ports(network):
        why = "its endpoints are isolated from each other (isolate-ports)"
    elif network.driver == "overlay" and vips.packed_vips(network):
        why = "its endpoints answer ARP themselves (option vip)"
    elif settings.published and network.internal:
        raise BadRequest(
            f"publish: network {network.name} is internal, so nothing outside may reach it",
            "leave out --publish, or create the service on another network",
        )
    elif settings.lan_addresses and network.driver == "bridge":
        raise BadRequest(
            f"lan-address: network {network.name} exists on this host only, so no other host could take over",
            "create the service on an overlay network",
        )
    else:
        _check_families(network, settings)
        return
    raise BadRequest(f"network {network.name} cannot have services: {why}", "choose another network")


def published_ip_versions(network: Network) -> list[int]:
    """Return the IP versions in which a network's services are published."""
    return sorted({6 if ":" in subnet.cidr else 4 for subnet in network.subnets})


def _check_families(network: Network, settings: Settings) -> None:
    for text in settings.lan_addresses:
        if (version := 6 if ":" in text else 4) not in published_ip_versions(network):
            raise BadRequest(
                f"lan-address: {text} needs IPv{version}, which network {network.name} lacks",
                "choose an address of the other family, or create the service on a network that has both: "
                "meshctl network create NAME --ipv6",
            )
    for each in portranges.parse_skipping_unknown(settings.published):
        if each.where is not None and each.where.version not in published_ip_versions(network):
            raise BadRequest(
                f"publish: {each} needs IPv{each.where.version}, which network {network.name} lacks",
                "publish on an address of the other family, or create the service on a network that has both",
            )


@functools.lru_cache(1024)
def expand_port_maps(texts: tuple[str, ...]) -> tuple[PortMap, ...]:
    """List a service's own ports one by one, given the ports and ranges in its record."""
    ranges = (each for each in portranges.parse_skipping_unknown(texts) if each.where is None)
    return tuple(
        PortMap(port, each.target_port_of(port), each.protocol) for each in ranges for port in each.ports
    )


def default_health_check_port(service: Service) -> int | None:
    """Return the default port of a health check: the backend port of the service's first TCP port."""
    return next((each.target for each in expand_port_maps(service.ports) if each.protocol == "tcp"), None)


def _format_ports(ports: Iterable[PortRangeMapping]) -> tuple[str, ...]:
    return tuple(map(str, ports))


def _parse_check(text: str, stored: Settings | None) -> checkspec.HealthCheck:
    try:
        return checkinput.parse_user_check(text)
    except BadRequest:
        if stored is None or text != stored.check:
            raise
        return checkspec.parse(text)


def _parse_host_names(texts: tuple[str, ...]) -> tuple[str, ...]:
    if len(texts) > HOST_NAMES_MAX:
        raise BadRequest(f"https: {len(texts)} host names were given; the limit is {HOST_NAMES_MAX}")
    for text in texts:
        is_setting = text.isdigit() or switches.parse_on_off(text) is not None  # https=443, https=true
        if is_setting or not (text.isascii() and is_host_name(text.lower())):
            inner = re.fullmatch(r"(?:https?://|Host\(`)([\w.-]+)(?:/|`\))?", text, re.ASCII)
            example = inner[1] if inner else "shop.example.com"
            raise BadRequest(
                f"https: {text[:80]!r} is not a valid host name",
                f"write one name such as {example}, in ASCII, without a scheme, port, path or wildcard",
            )
    return tuple(sorted({text.lower() for text in texts}))


def _parse_ports(option: str, texts: tuple[str, ...]) -> list[PortRangeMapping]:
    if len(texts) > PORTS_MAX:
        hint = "a range such as 10000-10099 counts as one"
        raise BadRequest(f"{option}: {len(texts)} ports were given; the limit is {PORTS_MAX}", hint)
    found = [*dict.fromkeys(portranges.parse(option, text) for text in texts)]
    if any(len(str(each)) > TEXT_MAX_CHARS for each in found):
        raise BadRequest(
            f"{option}: a port with its hosts exceeds {TEXT_MAX_CHARS} characters", "name fewer hosts"
        )
    for other, one in itertools.combinations(found, 2):
        if shared := one.shared(other):
            raise BadRequest(f"{option}: port {shared[0]}/{one.protocol} is given twice: {other} and {one}")
    if (total := sum(each.size for each in found)) > PUBLISHED_PORTS_MAX:
        raise BadRequest(f"{option}: the ranges have {total} ports; the limit is {PUBLISHED_PORTS_MAX}")
    return found
