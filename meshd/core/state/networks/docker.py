"""Translates ``docker network create -d meshd`` into a request, or checks it against an existing network.

Docker chooses subnets and gateways before it calls the driver. Unknown options are refused, not ignored.
"""

import hashlib
from collections.abc import Collection, Mapping

import msgspec

from meshd import shell
from meshd.core.state.networks import switches
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.state.networks.lan import MODES, mode_of, parent_of
from meshd.core.state.networks.request import NAME, OPTIONS, NetworkRequest
from meshd.errors import BadRequest, Conflict
from meshd.model import ID_BYTES, Network, Subnet

SHORT_ID = 12
"""The length of Docker's short ids. An unnamed network or endpoint uses its short id as its name."""

MTU_KEYS = ("mtu", "com.docker.network.driver.mtu")
OWN_KEYS = ("driver", "parent", "mode", *MTU_KEYS, "vni", "host-access", "broadcast")
"""The option names that ``docker network create -o`` accepts besides OPTIONS in state/networks/request.py."""


class CreateArguments(msgspec.Struct, frozen=True):
    """The arguments of ``docker network create``."""

    docker_id: str
    options: Mapping[str, str]
    # The subnets, each with the gateway that Docker chose, or "" if it chose none.
    subnets: tuple[Subnet, ...]
    aux: tuple[str, ...] = ()  # the addresses given with --aux-address
    internal: bool = False
    ipv6: bool = False
    ours: bool = True  # whether meshd's IPAM driver allocates the addresses


LABEL = "com.docker.network.id"
"""The name of the label that a network gets from `docker network create`. The label's value is the id that
the creating Docker engine gave the network.
"""


def record_id(docker_id: str) -> bytes:
    """Return the id of the record for a Docker network."""
    return hashlib.blake2b(docker_id.encode(), digest_size=ID_BYTES).digest()


def read(wanted: CreateArguments) -> NetworkRequest:
    """Convert Docker's arguments to a NetworkRequest. Raises BadRequest, naming the invalid option."""
    options = dict(wanted.options)
    unknown = sorted(options.keys() - {*OWN_KEYS, *OPTIONS})
    if unknown:
        raise BadRequest(
            f"option {unknown[0][:80]} is not a meshd option",
            f"known: network, {', '.join((*OWN_KEYS, *OPTIONS))}",
        )
    driver = options.pop("driver", "overlay")
    parent = options.pop("parent", None)
    mode = options.pop("mode", None)
    mtu = next((options.pop(key) for key in MTU_KEYS if key in options), None)
    vni = options.pop("vni", None)
    flags = {key: _parse_bool_option(key, options.pop(key, "no")) for key in ("host-access", "broadcast")}
    name = wanted.docker_id[:SHORT_ID].lower()
    if not NAME.fullmatch(name):
        name = record_id(wanted.docker_id).hex()[:SHORT_ID]
    return NetworkRequest(
        name=name,
        driver=driver,
        subnets=tuple(subnet.cidr for subnet in wanted.subnets),
        gateways=tuple(subnet.gateway for subnet in wanted.subnets if subnet.gateway),
        exclude=wanted.aux,
        ipv6=wanted.ipv6,
        internal=wanted.internal,
        mtu=None if mtu is None else _parse_number_option("mtu", mtu),
        vni=None if vni is None else _parse_number_option("vni", vni),
        options=options,
        labels={LABEL: wanted.docker_id},
        host_access=flags["host-access"],
        broadcast=flags["broadcast"],
        parent=parent,
        mode=mode,
    )


def _parse_bool_option(key: str, value: str) -> bool:
    if (is_on := switches.parse_on_off(value)) is None:
        raise BadRequest(f"option {key} cannot be {value[:80]!r}", "use yes or no")
    return is_on


def _parse_number_option(key: str, value: str) -> int:
    if not (value.isascii() and value.isdigit() and len(value) < 10):
        raise BadRequest(f"option {key} cannot be {value[:80]!r}", "use a whole number")
    return int(value)


def check_settings_match(facts: Network, wanted: CreateArguments) -> None:
    """Raise Conflict if a meshd network does not match the settings that Docker has for it.

    Containers would otherwise get wrong addresses or routes.
    """
    if facts.removing:
        raise Conflict(f"network {facts.name} is being removed", "choose another network")
    there = {subnet.cidr: subnet.gateway for subnet in facts.subnets}
    for subnet in wanted.subnets:
        gateway = there.get(subnet.cidr)
        if gateway is None:
            raise Conflict(
                f"network {facts.name} has subnet {', '.join(there)}, but Docker would use {subnet.cidr}",
                f"run {shell.meshctl('docker', 'create', facts.name)}, or pass these options to Docker: "
                f"{shell.quote_command('--ipam-driver', 'meshd', '--ipam-opt', 'network=' + facts.name)}",
            )
        if subnet.gateway and subnet.gateway != gateway:
            raise Conflict(
                f"the gateway of network {facts.name} is {gateway} on every host, not {subnet.gateway}",
                f"use --gateway {gateway}",
            )
    if wanted.internal and not facts.internal:
        raise Conflict(
            f"network {facts.name} is not internal, but the Docker network would be",
            "omit --internal, or create an internal network with: meshctl network create --internal",
        )
    if wanted.ipv6 and not any(":" in cidr for cidr in there):
        raise Conflict(
            f"network {facts.name} has no IPv6 subnet",
            "omit --ipv6, or create a network that has IPv6 with: meshctl network create --ipv6",
        )


def check_driver_and_options(facts: Network, asked: NetworkRequest, given: Collection[str] = ()) -> None:
    """Raise Conflict if a network has the requested subnets but another driver or other options.

    ``given`` names the options that the user specified. In ``asked``, a flag that was turned off looks the
    same as one that was omitted.
    """
    there: dict[str, object] = {"driver": facts.driver, "parent": parent_of(facts), **facts.options}
    want: dict[str, object] = {"driver": asked.driver, "parent": asked.parent, **asked.options}
    if facts.driver in MODES:
        there["mode"], want["mode"] = mode_of(facts), asked.mode or MODES[facts.driver][0]
    for key, was, said in (
        ("mtu", facts.mtu, asked.mtu),
        ("vni", facts.vni, asked.vni),
        ("host-access", facts.host_access, asked.host_access),
        ("broadcast", facts.broadcast, asked.broadcast),
        ("encrypted", is_encrypted(facts), "encrypted" in asked.options),
    ):
        if said or key in given:
            there[key], want[key] = was, said
    for key, value in want.items():
        if value != there.get(key):
            raise Conflict(
                f"network {facts.name} already has subnet {facts.subnets[0].cidr}; its {key} is "
                f"{_format_setting(there.get(key))}, not {_format_setting(value)}",
                "for another LAN, run meshctl network create with --parent, then meshctl docker create"
                if key == "parent"
                else "choose another --subnet, or use the same options as that network",
            )


def _format_setting(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "unset" if value is None else str(value)
