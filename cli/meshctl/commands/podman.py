"""Handles `podman network create -d meshd`: creates the cluster's network, or reuses a matching one.

No flag is silently ignored. An existing network must match only the settings that the user gave.
"""

import ipaddress
from typing import Any

from meshctl import switches
from meshctl.client import Client
from meshctl.errors import Failed, NotFound
from meshctl.matching import network_differences

TEXT_OPTIONS = ("driver", "parent", "mode")
NUMBER_OPTIONS = ("mtu", "vni")
SWITCH_OPTIONS = ("host-access", "broadcast")
FLAG_OPTIONS = (*TEXT_OPTIONS, *NUMBER_OPTIONS, *SWITCH_OPTIONS)  # flags of `meshctl network create`
DOCKER_MTU = "com.docker.network.driver.mtu"  # the name of the MTU option in Compose files
LOCAL_OPTIONS = ("network", "metric")  # options that only podman stores; the cluster does not see them

SWITCHES = {"": True, **switches.WORDS}
METRIC_MAX = 2**31


def create_network(client: Client, wanted: dict[str, Any]) -> dict[str, Any]:
    """Create the cluster's network unless it exists, and return the JSON for podman to store. Raises Failed.

    The returned JSON has no subnets, because meshd assigns the addresses, not podman.
    """
    options = wanted.get("options") or {}
    name = options.get("network", wanted["name"])
    _refuse_unsupported(wanted)
    request = _network_request_body(wanted, name)
    local = {"metric": str(parse_metric_option(options["metric"]))} if "metric" in options else {}
    try:
        found = client.get("networks", name)
    except NotFound:
        _check_routes(wanted, request["subnets"])
        found = _post_network(client, request)
    else:
        given = [key for key in FLAG_OPTIONS if key.replace("-", "_") in request]
        if "ip_range" in request:
            given.append("ip-range")
        if differences := network_differences(client, request, given):
            hint = "omit the differing settings to join the network as it is, or choose another name"
            if SWITCHES.get(options.get("encrypted", "no").lower()) and "encrypted" not in found["options"]:
                hint = f"to encrypt the existing network: meshctl network update {found['name']} --encrypted"
            what = f"network {name} exists with other settings: {'; '.join(differences)}"
            raise Failed(what, hint, unchanged=True)
        _check_routes(wanted, found["subnets"])
        if switches.means_off(options.get("encrypted", "")) and found.get("clear_text") == "default":
            client.patch("networks", name, body={"encrypted": False})
    return {
        **wanted,
        "options": {"network": found["name"], **local},
        "subnets": [],
        "ipam_options": {"driver": "none"},
        "internal": found["internal"],
        "dns_enabled": False,
    }


def parse_metric_option(text: str) -> int:
    """Read the option `metric`. Raises Failed."""
    if (found := _parse_number_option("metric", text)) > METRIC_MAX:
        raise Failed(f"option metric cannot be {found}", f"give at most {METRIC_MAX}")
    return found


def _refuse_unsupported(wanted: dict[str, Any]) -> None:
    ipam = (wanted.get("ipam_options") or {}).get("driver") or "host-local"
    if ipam != "host-local":
        flag = f"--ipam-driver {ipam}"
        hint = "omit it: meshd assigns the addresses"
    elif wanted.get("network_interface"):
        flag = "--interface-name"
        hint = "omit it: meshd names its own devices"
    elif wanted.get("network_dns_servers"):
        flag = "--dns on a network"
        hint = "use podman run --dns, or set [dns] upstream in meshd.toml"
    else:
        return
    raise Failed(f"meshd does not support {flag}; nothing was created", hint)


def _network_request_body(wanted: dict[str, Any], name: str) -> dict[str, Any]:
    """Return the body of POST /v1/networks."""
    subnets = wanted.get("subnets") or []
    request: dict[str, Any] = {
        "name": name,
        "subnets": [subnet["subnet"] for subnet in subnets],
        "gateways": [subnet["gateway"] for subnet in subnets if subnet.get("gateway")],
        "internal": bool(wanted.get("internal")),
        "ipv6": bool(wanted.get("ipv6_enabled")),
        "options": {},
    }
    for subnet in subnets:
        if subnet.get("lease_range"):
            _add_ip_range(request, subnet)
    for key, value in (wanted.get("options") or {}).items():
        if key == DOCKER_MTU:
            request["mtu"] = _parse_number_option(key, value)
        elif key in TEXT_OPTIONS:
            request[key] = value
        elif key in NUMBER_OPTIONS:
            request[key] = _parse_number_option(key, value)
        elif key in SWITCH_OPTIONS:
            if value.lower() not in SWITCHES:
                raise Failed(f"option {key} cannot be {value!r}", "give yes or no")
            request[key.replace("-", "_")] = SWITCHES[value.lower()]
        elif key not in LOCAL_OPTIONS:
            request["options"][key] = value
    return request


def _add_ip_range(request: dict[str, Any], subnet: dict[str, Any]) -> None:
    """Add a subnet's --ip-range, which podman passes as its first and last address. Raises Failed."""
    whole = ipaddress.ip_network(subnet["subnet"])
    first = ipaddress.ip_address(subnet["lease_range"].get("start_ip") or whole[0])
    last = ipaddress.ip_address(subnet["lease_range"].get("end_ip") or whole[-1])
    block = ipaddress.ip_network((first, whole.max_prefixlen - (int(first) ^ int(last)).bit_length()), False)
    if int(first) - int(block[0]) > 1 or last != block[-1]:
        what = f"meshd does not support --ip-range {first}-{last}; nothing was created"
        raise Failed(what, "give the range in CIDR notation")
    request.setdefault("ip_range", []).append(str(block))
    # podman leaves out the first address of a CIDR block.
    if block[0] not in (first, whole[0]) and str(block[0]) != subnet.get("gateway"):
        request.setdefault("exclude", []).append(str(block[0]))


def _parse_number_option(key: str, text: str) -> int:
    if not (text.isascii() and text.isdigit()):
        raise Failed(f"option {key} cannot be {text!r}", "give a whole number")
    return int(text)


def _post_network(client: Client, request: dict[str, Any]) -> Any:
    try:
        return client.post("networks", body=request)[1]
    except Failed as error:
        # The daemon's hint for an unknown option names meshctl's flags. List podman's options instead.
        if error.choices:
            error.hint = f"known: {', '.join((*error.choices, *FLAG_OPTIONS, *LOCAL_OPTIONS))}"
        raise


def _check_routes(wanted: dict[str, Any], subnets: list[str]) -> None:
    """Raise Failed if a --route is unusable. Otherwise, every container would later fail to start."""
    for route in wanted.get("routes") or []:
        what = f"--route {route['destination']}"
        if not route.get("gateway"):
            raise Failed(f"{what}: meshd supports only routes via a gateway; nothing was created")
        gateway = ipaddress.ip_address(route["gateway"])
        same_family = gateway.version == ipaddress.ip_network(route["destination"], strict=False).version
        if not (same_family and any(gateway in ipaddress.ip_network(cidr) for cidr in subnets)):
            raise Failed(
                f"{what}: the gateway {gateway} is not in any subnet of that address family; "
                "nothing was created",
                f"the subnets are {', '.join(subnets)}" if subnets else "give --subnet as well",
            )
