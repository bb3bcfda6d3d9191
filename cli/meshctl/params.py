"""Parameter types for the command line. They check only syntax; the daemon validates the rest."""

import ipaddress
import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import click

from meshctl.errors import CommandError, WrongUsage
from meshctl.report import TYPOGRAPHIC

IFNAME_BYTES = 15  # IFNAMSIZ - 1
ALTNAME_BYTES = 127  # ALTIFNAMSIZ - 1
HOST_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]{0,62})")
MAC_ADDRESS = re.compile(r"[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}")
PUBLISH = re.compile(
    r"((\[[0-9a-fA-F:.]+\]|[0-9.]+):)?[0-9]{1,5}(-[0-9]{1,5})?:[0-9]{1,5}(-[0-9]{1,5})?(/(?i:tcp|udp|sctp))?"
)
LENGTH_OF_TIME = re.compile(r"([0-9]{1,6}(?:\.[0-9]{1,3})?)(ms|[smhd])")
# Shell completion cannot quote names, so it offers only those that match this pattern.
NEEDS_NO_QUOTES = re.compile(r"[\w.@-]+")
UNITS_S = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400}
ON_THE_LAN = ("macvlan", "ipvlan")
DRIVERS = ("overlay", "bridge", *ON_THE_LAN)

if TYPE_CHECKING:  # ParamType takes a type parameter only since click 8.4
    _ParamType = click.ParamType[Any]
else:
    _ParamType = click.ParamType


class ParsedParamType(_ParamType):
    """A parameter type defined by a function. ``parse`` raises ValueError with a message for the user."""

    def __init__(self, name: str, parse: Callable[[str], Any]) -> None:
        self.name = name
        self.parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the parsed value, or raise a usage error."""
        try:
            return self.parse(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Name(ParsedParamType):
    """The name of an object in the cluster. Shell completion fetches candidates from the API ``routes``."""

    def __init__(self, *routes: str) -> None:
        super().__init__("name", _parse_name)
        self.routes = routes

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[Any]:
        """Offer the names that start with ``incomplete``, or none if the daemon cannot be asked."""
        from click.shell_completion import CompletionItem

        from meshctl.client import Client

        client = Client(ctx.find_root().params["socket"])
        try:
            found = [each for route in self.routes for each in client.records(route, keys=["name"])]
        except CommandError:
            return []
        names = filter(NEEDS_NO_QUOTES.fullmatch, {str(each["name"]) for each in found})
        return [CompletionItem(name) for name in sorted(names) if name.startswith(incomplete)]


class DirectoryPathType(click.Path):
    """A directory path. An empty string is rejected: it usually comes from an unset shell variable."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the path, or raise a usage error if it is empty."""
        if value == "":
            self.fail("must not be empty", param, ctx)
        return super().convert(value, param, ctx)


def reject_repeated_option(
    hint: str,
) -> Callable[[click.Context, click.Parameter, tuple[str, ...]], str | None]:
    """Return a click callback that rejects an option given more than once, and otherwise returns its value.

    Declare the option with ``multiple=True``, or click would silently keep only the last value.
    """

    def only_value(_ctx: click.Context, option: click.Parameter, values: tuple[str, ...]) -> str | None:
        if len(values) > 1:
            raise WrongUsage(f"{option.opts[-1]}: given {len(values)} times", hint)
        return values[0] if values else None

    return only_value


def _require_utf8(value: str) -> str:
    """Return ``value``. Raises ValueError if it is not valid UTF-8, which JSON requires."""
    try:
        value.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{value!a} is not UTF-8 text") from None
    return value


def _parse_name(value: str) -> str:
    """Validate a name. It must not be empty, because the URL would then select a different API route."""
    if not value:
        raise ValueError("must not be empty")
    if TYPOGRAPHIC.search(value):
        raise ValueError(f"{value!r} is not a valid name")
    return _require_utf8(value)


def _parse_host_name(value: str) -> str:
    if not HOST_NAME.fullmatch(value):
        raise ValueError(f"{value!r} is not a host name: letters, digits, - and ., at most 63")
    return value


def _parse_ip(value: str) -> str:
    """Return an IP address in its shortest form."""
    try:
        ip = ipaddress.ip_address(value)
    except ValueError:
        raise ValueError(f"{value!r} is not an IPv4 or IPv6 address") from None
    if ip.version == 6 and ip.ipv4_mapped:
        raise ValueError(f"{value!r} is an IPv4 address in IPv6 notation: write {ip.ipv4_mapped}")
    return str(ip)


def _parse_cidr(value: str) -> str:
    """Return a CIDR prefix in its shortest form. If it is invalid, the error suggests a correction."""
    try:
        network = ipaddress.ip_network(value, strict=False)
    except ValueError:
        raise ValueError(f"{value!r} is not ADDRESS/LENGTH, e.g. 10.1.0.0/20") from None
    if "/" not in value:
        raise ValueError(f"{value!r} has no prefix length, e.g. {value}/{20 if network.version == 4 else 64}")
    if str(network.network_address) != str(ipaddress.ip_address(value.partition("/")[0])):
        raise ValueError(f"{value!r} has host bits set; its network is {network}")
    return str(network)


def _parse_mac(value: str) -> str:
    """Return a unicast MAC address in lower case, with colons. Windows prints hyphens instead."""
    mac = value.lower().replace("-", ":")
    if not MAC_ADDRESS.fullmatch(mac):
        raise ValueError(f"{value!r} is not an Ethernet address, e.g. 02:42:0a:01:00:05")
    if int(mac[:2], 16) & 1 or mac == "00:00:00:00:00:00":
        raise ValueError(f"{value!r} is not a valid interface address: it is multicast or all zero")
    return mac


def _parse_ifname(value: str, limit: int = IFNAME_BYTES) -> str:
    """Check an interface's name as the kernel does (dev_valid_name)."""
    bad = any(c in "/:%" or c.isspace() or not c.isprintable() for c in value)
    if bad or value in ("", ".", "..", "lo") or len(value.encode()) > limit:
        raise ValueError(f"{value!r} is not a valid interface name: 1 to {limit} bytes, no /, : or space")
    return value


def _parse_duration(value: str) -> float:
    """Parse a duration such as 60s, 5m or 1h30m into seconds. A bare number means seconds."""
    text = f"{value}s" if value.replace(".", "").isdigit() else value
    if not text or LENGTH_OF_TIME.sub("", text):
        raise ValueError(f"{value!r} is not a duration, e.g. 60s, 5m or 1h")
    return sum(float(number) * UNITS_S[unit] for number, unit in LENGTH_OF_TIME.findall(text))


def _parse_listen_address(value: str) -> tuple[str, int]:
    """Parse ADDRESS:PORT, with an IPv6 address in brackets. Port 0 means any free port."""
    try:
        parts = urlsplit(f"//{value}")
        address, port = str(ipaddress.ip_address(parts.hostname or "")), parts.port
    except ValueError:
        address = ""
        port = None
    if port is None or parts.netloc != value:
        raise ValueError(f"{value!r} is not ADDRESS:PORT, e.g. 127.0.0.1:8080 or [::1]:8080")
    return address, port


def _parse_published_port(value: str) -> str:
    if not PUBLISH.fullmatch(value):
        form = "[IP:]HOSTPORT:PORT[/tcp|udp|sctp], e.g. 8080:80 or [2001:db8::1]:53:53/udp"
        raise ValueError(f"{value!r} is not {form}")
    return value


def _parse_key_value(value: str) -> tuple[str, str]:
    """Split ``KEY=VALUE``. A bare ``KEY`` has an empty value, as in Docker's ``--opt encrypted``."""
    key, _, rest = value.partition("=")
    if not key:
        raise ValueError(f"{value!r} is not KEY=VALUE")
    return _require_utf8(key), _require_utf8(rest)


WORD = ParsedParamType("name", _parse_name)
NETWORK, MEMBER, ENDPOINT = Name("networks"), Name("members"), Name("endpoints")
HOST = ParsedParamType("name", _parse_host_name)
IP = ParsedParamType("ip", _parse_ip)
CIDR = ParsedParamType("cidr", _parse_cidr)
MAC = ParsedParamType("mac", _parse_mac)
IFNAME = ParsedParamType("ifname", _parse_ifname)
# An existing interface, which may be given by its longer altname.
INTERFACE = ParsedParamType("interface", lambda value: _parse_ifname(value, ALTNAME_BYTES))
DURATION = ParsedParamType("duration", _parse_duration)
KEY_VALUE = ParsedParamType("key=value", _parse_key_value)
LISTENER = ParsedParamType("address:port", _parse_listen_address)
PUBLICATION = ParsedParamType("publish", _parse_published_port)
PORT = click.IntRange(1, 65535)
FOLDER = DirectoryPathType(readable=False, path_type=Path)
