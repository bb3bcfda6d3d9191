"""Builds the result of an ADD in each version's format, and reads it back for CHECK.

The result is appended to that of earlier plugins in the chain (SPEC.md 1.1.0, section 5; 0.4.0 and 0.3.1:
"Result"). Versions 0.1.0 and 0.2.0 have no chains and no interfaces, only `ip4`, `ip6` and `dns`.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from meshd.model import text_ip
from meshd.runtimes.cni import mesos
from meshd.runtimes.cni.config import CniErrorCode, CniRefusal, Config, Dns, lower_keys, quote_for_error
from meshd.system.kernel.devices.inside import Route

PARTS = ("interfaces", "ips", "routes")
LEGACY_VERSIONS = ("0.1.0", "0.2.0")
# In these CNI versions, a result states the IP version of each address.
VERSIONS_WITH_FAMILY = ("0.3.0", "0.3.1", "0.4.0")


class Interface(msgspec.Struct, frozen=True):
    """One interface. An empty ``sandbox`` means the host's namespace, and an empty ``mac`` is omitted."""

    name: str
    mac: str = ""
    mtu: int = 0
    sandbox: str = ""


class ContainerNetworkConfig(msgspec.Struct, frozen=True):
    """The configuration that meshd gave a container."""

    interfaces: Sequence[Interface]
    # The container's addresses, each as (address with prefix length, gateway or ""). They belong to the last
    # element of ``interfaces``.
    ips: Sequence[tuple[str, str]]
    routes: Sequence[Route]
    dns: Dns


def previous_result(config: Config) -> dict[str, Any]:
    """Return prevResult, or {} if there is none. Raises CniRefusal if it is malformed."""
    found = config.raw.get("prevResult")
    if found is None:
        return {}
    if not isinstance(found, dict):
        raise CniRefusal(CniErrorCode.INVALID, f"prevResult: {quote_for_error(found)} is not an object")
    for part in PARTS:
        listed = found.get(part)
        if listed is not None and not (
            isinstance(listed, list) and all(isinstance(one, dict) for one in listed)
        ):
            raise CniRefusal(
                CniErrorCode.INVALID, f"prevResult.{part}: {quote_for_error(listed)} is not a list of objects"
            )
    return found


def encode_add_result(config: Config, given: ContainerNetworkConfig) -> bytes:
    """Encode an ADD's result: prevResult, with meshd's interfaces, addresses and routes appended."""
    dns = {key: value for key, value in msgspec.to_builtins(given.dns).items() if value}
    if config.version in LEGACY_VERSIONS:
        return (
            msgspec.json.encode({"cniVersion": config.version, **_legacy_ip_fields(given), "dns": dns})
            + b"\n"
        )
    before = previous_result(config)
    interfaces, ips, routes = (list(before.get(part) or ()) for part in PARTS)
    ours = len(interfaces) + len(given.interfaces) - 1
    detailed = config.version == "1.1.0"
    for one in given.interfaces:
        mtu = one.mtu if detailed and one.mtu else None
        interfaces.append(_without_empty(name=one.name, mac=one.mac, mtu=mtu, sandbox=one.sandbox))
    for address, gateway in given.ips:
        family = str(_ip_version(address)) if config.version in VERSIONS_WITH_FAMILY else None
        ips.append(_without_empty(interface=ours, address=address, version=family, gateway=gateway))
    routes += [_route_to_json(route, with_priority=detailed) for route in given.routes]
    told = {**before, "cniVersion": config.version, "interfaces": interfaces, "ips": ips, "routes": routes}
    told["dns"] = before.get("dns") or dns
    if mesos.KEY in (config.raw.get("args") or ()):  # Mesos reads only `ip4` and `ip6`, in any CNI version
        told |= _legacy_ip_fields(given)
    return msgspec.json.encode(told) + b"\n"


def _legacy_ip_fields(given: ContainerNetworkConfig) -> dict[str, Any]:
    """Return the fields `ip4` and `ip6`, which make up a result in CNI versions 0.1.0 and 0.2.0."""
    told: dict[str, Any] = {}
    for address, gateway in given.ips:
        version = _ip_version(address)
        routes = [
            _route_to_json(each, with_priority=False) for each in given.routes if each.dst.version == version
        ]
        told[f"ip{version}"] = _without_empty(ip=address, gateway=gateway, routes=routes)
    return told


def _route_to_json(route: Route, *, with_priority: bool) -> dict[str, Any]:
    gateway = None if route.via is None else text_ip(route.via)
    return _without_empty(dst=str(route.dst), gw=gateway, priority=route.metric if with_priority else None)


def _without_empty(**fields: object) -> dict[str, Any]:
    """Build a JSON object without the fields that are None or ""."""
    return {key: value for key, value in fields.items() if value not in (None, "")}


def _ip_version(address: str) -> int:
    return 6 if ":" in address else 4


def parse_result(
    before: Mapping[str, Any], sandbox: str, ifname: str
) -> tuple[str, set[str], set[tuple[str, str]]]:
    """Extract an interface's MAC and addresses, and the namespace's default routes, from a result.

    The addresses include the prefix length, and the routes are (dst, gateway).
    """
    found = lower_keys(dict(before))
    mac = ""
    numbers = set()
    for number, one in enumerate(found.get("interfaces") or ()):
        if one.get("name") == ifname and one.get("sandbox") == sandbox:
            mac = str(one.get("mac", "")).lower()
            numbers = {number}
    ips = {str(one.get("address", "")) for one in found.get("ips") or () if one.get("interface") in numbers}
    routes = {(str(one.get("dst", "")), str(one.get("gw", ""))) for one in found.get("routes") or ()}
    return mac, ips, {route for route in routes if route[0] in ("0.0.0.0/0", "::/0")}
