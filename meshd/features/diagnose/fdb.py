"""Lists a network's FDB and neighbour entries, from the same plan and kernel dump as ``meshctl diff``."""

import io
from collections.abc import Iterator, Mapping
from typing import Annotated, Literal, cast

import msgspec
import trio

from meshd.core.plan import desired
from meshd.core.plan.changes import kinds, set_operations
from meshd.core.plan.changes.diff import find_renamed_devices
from meshd.core.plan.objects import (
    BROADCAST,
    FdbKey,
    FdbTarget,
    KernelDump,
    NeighKey,
    made_by_attach,
)
from meshd.core.plan.service_devices import SERVICES_MAC, forwarding_source_mac
from meshd.core.plan.view import View
from meshd.errors import BadRequest
from meshd.features.networks import networks
from meshd.model import HostId, NetworkId, text_ip, text_mac
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.singleflight import SingleFlightByKey
from meshd.system.http.exchange import Response
from meshd.system.http.route import RequestContext, ResponseContent, Route

Key = FdbKey | NeighKey
Value = FdbTarget | bytes  # an FDB entry's destination, or a neighbour entry's MAC
State = Literal["ok", "missing", "stale", "foreign"]


class FdbEntryShape(msgspec.Struct, gc=False):
    """An FDB or neighbour entry. It has the kernel's values, or the desired ones if it is missing."""

    state: State
    entry: Literal["vxlan", "bridge", "neighbour"]  # the table that has the entry
    device: str
    mac: str
    ip: str | None = None  # only a neighbour entry has one
    tunnel: str | None = None  # the address to which VXLAN packets for the MAC are sent
    purpose: Literal["endpoint", "service", "flood"] | None = None
    name: str | None = None  # of the endpoint or service
    host: str | None = None
    expected: str | None = None  # the desired value, if the entry has a wrong one


class NetworkEntries:
    """The desired entries of one network. It does no I/O."""

    def __init__(self, view: View, network: NetworkId, host_names: Mapping[HostId, str]) -> None:
        self._view = view
        self._host_names = host_names
        members = desired.endpoints_by_network(view, [network])[network]
        self._part = part = desired.desired_network_state(view, network, members)
        # If two endpoints have the same MAC, the one that has the entries comes last.
        groups = (members, part.remote, part.local)
        self._endpoints = {each.mac: each for group in groups for each in group.values()}
        self._services = {
            ip: each.name for each in view.services.values() if each.network == network for ip in each.ips
        }
        self._forwarding_hosts = {forwarding_source_mac(host): name for host, name in host_names.items()}
        self._flooded_hosts = {vtep: host_names[host] for host, vtep in part.vteps.items()}

    def compare(self, dump: KernelDump) -> Iterator[FdbEntryShape]:
        """Yield the network's desired and actual entries. This empties the entries of both states."""
        wanted = self._part.kernel
        if renamed := find_renamed_devices(wanted, dump.ours):
            set_operations.rename_devices(dump.ours, renamed)
        actual = set_operations.objects_of_network(dump.ours, self._view.cluster, self._part.id)
        set_operations.clear_gradually(dump.ours)
        foreign = [each for each in dump.foreign_entries if each[0].dev in actual.links]
        overwritten = dict[Key, Value](foreign)
        # A container's veth ends with the container. As in ``diff``, its entry is not missing then.
        ended = {name for name, link in wanted.links.items() if made_by_attach(link)} - actual.links.keys()
        stale: set[tuple[Key, Value]] = set()
        for kind in (kinds.FDB, kinds.NEIGH):
            unmatched = kind.of(actual)
            for key, want in kind.of(wanted).items():
                have = unmatched.pop(key, None)
                if have == want:
                    yield self._describe("ok", key, have)
                elif (wrong := have or overwritten.get(key, want)) != want:
                    stale.add((key, wrong))
                    yield self._describe("stale", key, wrong, expected=kind.describe_value(key, want))
                elif key.dev not in ended:
                    yield self._describe("missing", key, want)
            yield from (self._describe("stale", key, have) for key, have in unmatched.items())
        yield from (self._describe("foreign", *each) for each in foreign if each not in stale)
        yield from self._omitted_endpoints()
        set_operations.clear_gradually(wanted)

    def _omitted_endpoints(self) -> Iterator[FdbEntryShape]:
        """Yield one missing entry for each endpoint that the plan cannot give any."""
        for id_ in self._part.omitted.keys() & self._view.endpoints.keys():
            endpoint = self._view.endpoints[id_]
            row = FdbEntryShape("missing", "vxlan", self._part.device, text_mac(endpoint.mac))
            host = self._host_names.get(endpoint.host)
            yield msgspec.structs.replace(row, purpose="endpoint", name=endpoint.name, host=host)

    def _describe(self, state: State, key: Key, value: Value, expected: str | None = None) -> FdbEntryShape:
        """Describe an entry, and name the endpoint, service or host that it belongs to."""
        wanted = self._part.kernel
        if isinstance(key, NeighKey):
            mac = cast("bytes", value)
            row = FdbEntryShape(state, "neighbour", key.dev, text_mac(mac), ip=text_ip(key.ip))
            row.name = self._services.get(key.ip)
            mac = wanted.neigh.get(key, mac)  # an entry with a wrong MAC still belongs to its endpoint
        else:
            mac = key.mac
            row = FdbEntryShape(state, "vxlan" if key.where == "self" else "bridge", key.dev, text_mac(mac))
        row.expected = expected
        target = value if row.entry == "vxlan" else wanted.fdb.get(FdbKey(self._part.device, mac, "self"))
        vtep = target.dst if isinstance(target, FdbTarget) else None
        row.tunnel = text_ip(vtep) if vtep else None
        if endpoint := self._endpoints.get(mac):
            row.purpose = "endpoint"
            row.name = endpoint.name
            row.host = self._host_names.get(endpoint.host)
        elif mac == SERVICES_MAC or mac in self._forwarding_hosts:
            row.purpose = "service"
            row.host = self._forwarding_hosts.get(mac)
        elif mac == BROADCAST and vtep:
            row.purpose = "flood"
            row.host = self._flooded_hosts.get(vtep)
        return row


async def encode_entries(cluster: Cluster, network: NetworkId) -> bytes:
    """Read the kernel, and return a network's entries as one line of JSON. Raises KernelError."""
    await cluster.reconciler.settled()
    view = cluster.reconciler.view_with_attaches().frozen()
    dump = await cluster.reconciler.in_kernel_thread(cluster.kernel.dump, view.cluster)
    host_names = {host: cluster.host_name(host) for host in view.hosts}

    def encode() -> bytes:
        # There may be 300,000 entries. Encoding or sorting them in one call would stall the gossip.
        text = io.BytesIO()
        text.write(b"[")
        for index, row in enumerate(NetworkEntries(view, network, host_names).compare(dump)):
            text.write(b"," if index else b"")
            text.write(msgspec.json.encode(row))
        text.write(b"]\n")
        return text.getvalue()

    return await trio.to_thread.run_sync(encode)


async def _list_fdb_entries(
    cluster: Cluster, fdb_listings: SingleFlightByKey[NetworkId, bytes], call: RequestContext
) -> Annotated[Response, ResponseContent(list[FdbEntryShape])]:
    """List a network's FDB and neighbour entries in this host's kernel, and those that are missing.

    The entries are in no particular order."""
    item = networks.find_by_name_or_id(cluster, call.path_value)
    network = networks.settings_from_record(item)
    if network.driver not in desired.BRIDGED_DRIVERS:
        raise BadRequest(
            f"network {network.name} has no FDB entries: {network.driver} uses no bridge or tunnel",
            "meshctl endpoint ls lists its endpoints, and meshctl diff checks their devices",
        )
    return Response(body=await fdb_listings.get(item.id))


ROUTES = (Route("GET", "/v1/fdb/{network}", _list_fdb_entries),)
