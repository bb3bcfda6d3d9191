"""Translates ``docker network create -d meshd`` into a request, or checks it against an existing network.

Docker chooses subnets and gateways before it calls the driver. Unknown options are refused, not ignored.
"""

import hashlib
from collections.abc import Mapping

import msgspec

from meshd import shell
from meshd.core.state.networks import encrypted, kubernetes, switches
from meshd.core.state.networks.lan import LAN_DRIVERS, needs_ip_range
from meshd.core.state.networks.matching import differences, encryption_hint
from meshd.core.state.networks.request import NAME, OPTIONS, NetworkRequest, check_options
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
    ip_range: tuple[str, ...] = ()  # the --ip-range values, as far as meshd can know them


LABEL = "com.docker.network.id"
"""The name of the label that a network gets from `docker network create`. The label's value is the id that
the creating Docker engine gave the network.
"""
NAMES_LABEL = "com.docker.network.names"  # the names that it has had in Docker, separated by spaces


def record_id(docker_id: str) -> bytes:
    """Return the id of the record for a Docker network."""
    return hashlib.blake2b(docker_id.encode(), digest_size=ID_BYTES).digest()


def read(wanted: CreateArguments) -> NetworkRequest:
    """Convert Docker's arguments to a NetworkRequest. Raises BadRequest, naming the invalid option."""
    options = {key: value for key, value in wanted.options.items() if key != "network"}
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
        ip_range=wanted.ip_range if needs_ip_range(driver, mode) else (),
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
    asked = read(wanted)
    given = ["subnet", "gateway", *(flag for flag in ("internal", "ipv6") if getattr(wanted, flag))]
    what = f"network {facts.name} does not match the Docker network"
    if "network" not in wanted.options:
        what = f"network {facts.name} already has subnet {facts.subnets[0].cidr}, with other settings"
        given += ["driver", "parent", "mtu", "vni"]
        given += (flag for flag in ("host-access", "broadcast") if flag in wanted.options)
        # As in release 0.2.1987, an unknown value of `encrypted` means yes, and kubernetes=no always fits.
        if asked.options.get(encrypted.OPTION, "no") != "no":
            asked.options[encrypted.OPTION] = "yes"
        keys = (wanted.options.keys() - {*OWN_KEYS, kubernetes.OPTION}) | asked.options.keys()
        given += (f"option {key}" for key in sorted(keys))
        if facts.driver in LAN_DRIVERS:
            given.append("mode")
    for setting, difference in differences(facts, asked, given).items():
        hint = encryption_hint(facts, asked) if setting == f"option {encrypted.OPTION}" else ""
        raise Conflict(f"{what}: {difference}", hint or _hint_for_difference(facts, setting))
    check_options(asked.options, facts.driver)  # the request must be able to recreate the network


def _hint_for_difference(facts: Network, setting: str) -> str:
    create = shell.meshctl("docker", "create", facts.name)
    ipam = shell.quote_command("--ipam-driver", "meshd", "--ipam-opt", f"network={facts.name}")
    hints = {
        "subnet": f"run {create}, or pass these options to Docker: {ipam}",
        "gateway": f"use --gateway {' or '.join(subnet.gateway for subnet in facts.subnets)}",
        "internal": "omit --internal, or create an internal network with: meshctl network create --internal",
        "ipv6": "omit --ipv6, or create a network that has IPv6 with: meshctl network create --ipv6",
        "parent": "for another LAN, run meshctl network create with --parent, then meshctl docker create",
    }
    return hints.get(setting, "choose another --subnet, or use the same options as that network")
