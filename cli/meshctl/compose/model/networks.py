"""Turns a project's networks into cluster networks."""

import contextlib
from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import NamedTuple

from meshctl import dockercli
from meshctl.client import Client
from meshctl.compose.model.placement import FILE, Placement, chooses_clear_text, format_names
from meshctl.compose.model.project import Compose, Project, inspect
from meshctl.compose.model.survey import Survey
from meshctl.errors import Failed, NotFound, Unconfirmed
from meshctl.listing import Record
from meshctl.matching import network_differences
from meshctl.report import warn
from meshctl.switches import means_off

PROJECT_LABEL = "meshd.compose.project"  # marks a network that `up` created, and that `down` may remove
HOSTS_LABEL = "meshd.compose.hosts"  # release 0.2.1987 listed the project's hosts in it
NAMES_LABEL = "com.docker.network.names"  # the daemon lists there what Docker has called a network
CONVERTED_DRIVERS = ("bridge", "overlay", "meshd")
LAN_DRIVERS = ("macvlan", "ipvlan")
BRIDGE = "com.docker.network.bridge."
# Options of Docker's bridge that a cluster network fulfils anyway.
FULFILLED = {f"{BRIDGE}enable_icc": "true", f"{BRIDGE}enable_ip_masquerade": "true"}
AUTOMATIC_BITS = 12  # the host bits of an IPv4 subnet that the daemon chooses
RECREATE = "a network's settings are fixed: run meshctl compose down on all hosts, and then up again"
AFTER_MOVE = "then repeat the command; meshctl network inspect lists what has yet to move"

Prefix = IPv4Network | IPv6Network


class Network(NamedTuple):
    """A network of the project that spans hosts."""

    name: str  # in Docker
    request: Record  # the body of POST /v1/networks; only the name for an external network
    existing: Record  # the cluster's network, or {} if it is missing
    outdated: Record  # this host's Docker network of that name if it must be replaced, or else {}

    def has_ipv6(self) -> bool:
        """Return whether the network has or will get an IPv6 subnet."""
        return any(":" in each for each in self.existing.get("subnets", ())) or bool(self.request.get("ipv6"))

    def encryption_update(self) -> bool | None:
        """Return True if the existing network must be encrypted, or False if it must accept clear text."""
        choice = self.request.get("options", {}).get("encrypted") if self.existing else None
        if choice == "yes" and _lacks_encryption(self.existing):
            return True
        return False if choice == "no" and self.existing.get("clear_text") == "default" else None

    def is_subnet_still_taken(self) -> bool:
        """Return whether the network's subnet is free only after the outdated network is removed."""
        old = [
            ip_network(each["Subnet"], False) for each in self.outdated.get("IPAM", {}).get("Config") or ()
        ]
        return any(ip_network(new).overlaps(each) for new in self.request.get("subnets", ()) for each in old)


def read_project(command: Compose) -> Project:
    """Read a project, and make its placement's ``encrypted = false`` an option of its own networks.

    A Placement cannot tell that choice from the default, and its type is part of the workers' protocol.
    """
    project = command.read()
    if chooses_clear_text(command.folder / FILE):
        for config in project.networks.values():
            if not _is_external(config) and config.get("driver", "bridge") in CONVERTED_DRIVERS:
                config["driver_opts"] = {"encrypted": "no", **config.get("driver_opts", {})}
    return project


def _is_external(config: Record) -> bool:
    return bool(config.get("external")) or "network" in config.get("driver_opts", {})


def find_cluster_network(client: Client, name: str) -> Record:
    """Return the cluster network with exactly this name, or {}."""
    with contextlib.suppress(NotFound):
        found: Record = client.get("networks", name)
        if found["name"] == name and name not in dockercli.BUILT_IN:
            return found
    return {}


def plan(client: Client, project: Project, placement: Placement) -> dict[str, Network]:
    """Return the project's cluster networks by key. Compose manages the others as usual. Raises Failed."""
    found = {}
    for key, config in project.networks.items():
        name = config["name"]
        present = inspect("network", config["name"])
        present = present if present.get("Name") == name else {}  # Docker also matches the start of an id
        bound = (present.get("Options") or {}).get("network") if present.get("Driver") == "meshd" else None
        fixed = _fixed_addresses(project, key)
        if _is_external(config):
            request = {"name": config.get("driver_opts", {}).get("network") or bound or name.lower()}
            existing = find_cluster_network(client, request["name"])
            if not existing or existing["driver"] == "bridge" or (present and not bound):
                continue
            if placement.encrypted and _lacks_encryption(existing):
                raise Failed(
                    f"the placement asks for encryption, which the external network {name} lacks",
                    f"run meshctl network update {existing['name']} --encrypted, or remove the setting",
                    unchanged=True,
                )
            if exposed := _unreserved_fixed_addresses(existing, fixed):
                warn(
                    f"network {name} may give {format_names(exposed)} to another container: "
                    "it needs an --ip-range"
                )
        elif config.get("driver", "bridge") in CONVERTED_DRIVERS:
            try:
                request = build_network_request(config, fixed, encrypted=placement.encrypted)
            except ValueError as error:
                hint = "change the network in an override file of your own"
                raise Failed(f"network {key}: {error}", hint, unchanged=True) from None
            request["labels"][PROJECT_LABEL] = project.name
            if existing := find_cluster_network(client, request["name"]):
                _check_existing_network(client, existing, request, fixed)
            else:
                _check_no_restricted_predecessor(client, name)
        else:
            continue
        is_current = bound == request["name"] and not dockercli.is_network_obsolete(client, present)
        if is_current and existing.get("retired"):  # Docker's network may have only the old subnets
            pools = [ip_network(each["Subnet"]) for each in present["IPAM"].get("Config") or ()]
            is_current = all(any(ip_address(each) in pool for pool in pools) for each in fixed)
        found[key] = Network(name, request, existing, {} if is_current else present)
        users = (each for each in project.services if key in project.services[each].get("networks", ()))
        _check_hosts_may_use(found[key], set().union(*map(placement.hosts, users)))
    return found


def _check_no_restricted_predecessor(client: Client, name: str) -> None:
    """Raise Failed if a new network would replace a restricted one that plain Compose has created."""
    for found in (find_cluster_network(client, each["name"]) for each in client.get("networks")):
        if name in found.get("labels", {}).get(NAMES_LABEL, "").split() and found["restrictions"]:
            old = found["name"]
            raise Failed(
                f"a new network {name} would lack the {' and '.join(found['restrictions'])} of {old}",
                f"to keep {old}, add `network: {old}` to the network's driver_opts; to discard it, run "
                f"docker compose down and meshctl network rm {old}",
                unchanged=True,
            )


def _check_hosts_may_use(network: Network, hosts: set[str]) -> None:
    """Raise Failed if a network would refuse the containers on one of these hosts."""
    excluded = hosts.intersection(network.existing.get("excluded_hosts", ()))
    if excluded and network.encryption_update() is None:
        name = network.existing["name"]
        raise Failed(
            f"network {name} is not encrypted, so it would send clear text to the public address of "
            f"{format_names(excluded)}",
            f"run meshctl network update {name} --encrypted, or accept clear text with --no-encrypted",
            unchanged=True,
        )


def build_network_request(config: Record, fixed: Iterable[str], *, encrypted: bool) -> Record:
    """Translate a network of a Compose file. Raises ValueError if it cannot be a cluster network."""
    options = dict(config.get("driver_opts", {}))
    ipam = config.get("ipam", {})
    mtu = options.pop("com.docker.network.driver.mtu", None) or options.pop("mtu", None)
    encryption = {}
    if "encrypted" in options:
        encryption["encrypted"] = "no" if means_off(options.pop("encrypted")) else "yes"
    if encrypted:
        encryption["encrypted"] = "yes"
    if bridge := options.pop(f"{BRIDGE}name", None):
        warn(f"meshd names its bridges itself, so firewall rules for the interface {bridge} will not match")
    unknown = [key for key, value in options.items() if FULFILLED.get(key) != value]
    if ipam.get("driver", "default") not in ("default", "meshd"):
        unknown.append(f"the IPAM driver {ipam['driver']}")
    if unknown:
        raise ValueError(f"a cluster network does not support {format_names(unknown)}")
    families = {4: config.get("enable_ipv4", True), 6: config.get("enable_ipv6", False)}
    pools = {ip_network(each.get("subnet", ""), False): each for each in ipam.get("config", ())}
    pools = {subnet: pool for subnet, pool in pools.items() if families[subnet.version]}
    if not families[4] and not pools:
        raise ValueError("an IPv6-only network needs a subnet")
    return {
        "name": config["name"].lower(),
        "subnets": [*map(str, pools)],
        "gateways": [pool["gateway"] for pool in pools.values() if "gateway" in pool],
        "ip_range": _automatic_address_ranges(
            pools, [each for each in fixed if families[ip_address(each).version]]
        ),
        "exclude": [each for pool in pools.values() for each in pool.get("aux_addresses", {}).values()],
        "ipv4": families[4],
        "ipv6": families[6],
        "internal": config.get("internal", False),
        "mtu": int(mtu) if mtu else None,
        "options": encryption,
        "labels": dict(config.get("labels", {})),
    }


def former_hosts(existing: Record) -> set[str]:
    """Return the hosts on which release 0.2.1987, which kept no records, placed a network's project."""
    return {*existing.get("labels", {}).get(HOSTS_LABEL, "").split(", ")} - {""}


def check_shared_bridges(client: Client, project: Project, placement: Placement, now: Survey) -> None:
    """Raise Failed if an external network is one host's own bridge, and so would not reach all its users."""
    for key, config in project.networks.items():
        name = config["name"]
        bridged = {host for host, answer in now.hosts.items() if name in answer["bridges"]}
        users = [each for each in project.services if key in project.services[each].get("networks", ())]
        if not (config.get("external") and bridged and users) or key in placement.per_host:
            continue
        existing = find_cluster_network(client, name.lower())
        if not existing and len(bridged.union(*map(placement.hosts, users))) == 1:
            continue
        create = f"meshctl docker create {name.lower()} --name {name}".removesuffix(f" --name {name.lower()}")
        stop = f"docker ps -q --filter network={name} | xargs -r docker stop"
        steps = [] if existing else [f"on any host, run: meshctl network create {name.lower()}"]
        steps += [
            f"on {format_names(bridged)}, run: {stop} && docker network rm {name} && {create}",
            "then, in each stopped project's folder, run: docker compose up -d --force-recreate",
            "a project that declares the network itself must first mark it as external",
            f'if each host is meant to have a separate network, add "{key}" to per_host instead',
        ]
        raise Failed(
            f"the external network {name} is a local bridge on {format_names(bridged)}, so its containers "
            "cannot reach those on other hosts",
            "\n".join(steps),
            unchanged=True,
        )


def ensure(client: Client, network: Network) -> Record:
    """Create the cluster's network if it is missing, or update its encryption, and return it."""
    found: Record = network.existing or client.post("networks", body=network.request)[1]
    if (encrypted := network.encryption_update()) is not None:
        try:
            found = client.for_all_hosts().patch("networks", found["name"], body={"encrypted": encrypted})
        except Unconfirmed as error:  # its hint names --offline, which `compose up` lacks
            hint = f"run meshctl network update {found['name']} --encrypted, and then deploy again"
            raise Failed(error.what, hint) from None
    warn(*found.get("warnings", ()))
    return found


def _lacks_encryption(network: Record) -> bool:
    return "encrypted" not in network["options"] or network.get("clear_text") == "ending"


def _fixed_addresses(project: Project, key: str) -> list[str]:
    attachments = (each.get("networks", {}).get(key) or {} for each in project.services.values())
    return [each[name] for each in attachments for name in ("ipv4_address", "ipv6_address") if name in each]


def _automatic_address_ranges(pools: dict[Prefix, Record], fixed: list[str]) -> list[str]:
    """Choose ranges for automatic addresses that contain none of the ``fixed`` ones.

    An endpoint's automatic addresses have the same offset in the IPv4 and the IPv6 subnet. So the range of
    one family limits the other too, and avoids the offsets of both families' fixed addresses.
    """
    offsets = set()
    for address in map(ip_address, fixed):
        if (home := next((each for each in pools if address in each), None)) is None:
            raise ValueError(f"the fixed address {address} is in none of its subnets")
        offsets.add(int(address) - int(home[0]))
    found = []
    for subnet, pool in pools.items():
        if "ip_range" in pool:
            allowed = ip_network(pool["ip_range"], False)
        elif not offsets or subnet.version > min(each.version for each in pools):
            continue
        elif subnet.version == 4:
            allowed = subnet
        else:
            allowed = ip_network((subnet[0], max(subnet.prefixlen, 128 - AUTOMATIC_BITS)))
        taken = [subnet[offset] for offset in offsets if offset < subnet.num_addresses]
        blocks: list[Prefix] = [allowed]
        while not (free := [block for block in blocks if not any(each in block for each in taken)]):
            if blocks[0].num_addresses == 1:
                raise ValueError(f"the fixed addresses leave no automatic one in {allowed}")
            blocks = [half for block in blocks for half in block.subnets()]
        found.append(str(free[-1]))
    return found


def _unreserved_fixed_addresses(existing: Record, fixed: list[str]) -> list[str]:
    """Return the fixed addresses that an existing network may assign automatically."""
    active = [ip_network(each) for each in existing["subnets"] if each not in existing.get("retired", ())]
    ranges = [each for each in map(ip_network, existing["ip_range"]) if any(map(each.overlaps, active))]
    automatic = ranges or active
    return [each for each in fixed if any(ip_address(each) in block for block in automatic)]


def _check_existing_network(client: Client, existing: Record, request: Record, fixed: list[str]) -> None:
    if request["options"].get("encrypted") == "no" and "encrypted" in existing["options"]:
        what = f"network {existing['name']} is encrypted, which cannot be undone"
        raise Failed(
            what, "remove the setting `encrypted` from the placement and from driver_opts", unchanged=True
        )
    request = request | {"options": {}}  # ``ensure`` updates the encryption
    settings = ["driver", "exclude", "internal", "mtu"]
    differing = network_differences(client, request, settings)
    if retired := {*request["subnets"]}.intersection(existing.get("retired", ())):
        warn(
            f"network {existing['name']} has retired {format_names(retired)}; change that in the Compose file"
        )
    if exposed := _unreserved_fixed_addresses(existing, fixed):
        differing.append(f"the range for automatic addresses includes {format_names(exposed)}")
    if differing:
        what = f"the cluster's network {existing['name']} differs from the project's: {'; '.join(differing)}"
        # A move sets aside no addresses in the new subnet, and changes no other setting.
        is_movable = not (fixed or request["ip_range"] or request["exclude"])
        others = request | {"subnets": [], "gateways": [], "ipv6": False}
        if is_movable and not network_differences(client, others, settings):
            _, advice = client.post("compose", "subnets", existing["name"], body=request)
            if advice["command"]:
                hint = f"move the network while it is in use: {advice['command']}\n{AFTER_MOVE}"
                raise Failed(what, hint, unchanged=True)
        rm = f"if the network is still there after that: meshctl network rm {existing['name']}"
        raise Failed(what, f"{RECREATE}\n{rm}", unchanged=True)
