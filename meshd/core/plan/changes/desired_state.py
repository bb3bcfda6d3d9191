"""Keeps the desired kernel state up to date, recomputing only the part that a change of records affects."""

from collections.abc import Iterable, Mapping, Set
from typing import NamedTuple

import msgspec

from meshd.core.plan import desired, elements, firewall_elements, names, objects
from meshd.core.plan.changes import set_operations
from meshd.core.plan.elements import Elements
from meshd.core.plan.network_state import (
    DesiredNetworkState,
    add_local_endpoint,
    add_remote_endpoint,
    add_service,
    has_mac_or_ip_conflict,
    remote_endpoint_entries,
    remove_local_endpoint,
    remove_remote_endpoint,
    remove_service,
)
from meshd.core.plan.objects import KernelObjects
from meshd.core.plan.view import View
from meshd.core.state.networks.lan import is_ipvlan_l3
from meshd.model import Endpoint, EndpointId, HostFacts, HostId, NetworkId


class DesiredStateDelta(NamedTuple):
    """The part of the desired state that an update has recomputed."""

    wanted: KernelObjects  # the objects that are desired now
    previous: KernelObjects  # the objects that were desired before
    networks: set[NetworkId]  # the networks that were recomputed completely


class DesiredState:
    """The objects that this host's kernel should have, by network."""

    def __init__(self) -> None:
        self.parts: dict[NetworkId, DesiredNetworkState] = {}
        self.removed = (
            KernelObjects()
        )  # unwanted objects whose local record was removed; safe to delete at once
        # Per network, how many endpoints could not be given FDB and neighbour entries
        # (DesiredNetworkState.omitted).
        self.omitted: dict[NetworkId, int] = {}
        self._firewall = ""  # the definition of meshd's nftables tables, in nft's syntax
        self._members: Elements = {}  # the nftables set elements for the member hosts
        self._hosts: dict[HostId, HostFacts] = {}  # the host records from which ``_members`` was computed

    def recompute(self, view: View, found: KernelObjects) -> KernelObjects:
        """Recompute all networks, and return the whole desired state. ``found`` is a new dump."""
        parts = desired.desired_state_by_network(view)
        known = self.parts.keys() | {id_ for id_, part in parts.items() if _has_local_state(part)}
        for network_id in known:
            self._replace(view, network_id, parts.get(network_id) or DesiredNetworkState(network_id), found)
        self._count_omitted_endpoints(known)
        self._hosts = dict(view.hosts)
        wanted = desired.merge_network_states(view, self.parts)
        self._firewall = wanted.firewall
        self._members = desired.member_elements(view) if wanted.firewall else {}
        self.removed = set_operations.intersection(self.removed, found)
        return wanted

    def update(
        self,
        view: View,
        networks: Set[NetworkId],
        endpoints: Mapping[NetworkId, Set[EndpointId]],
        have: KernelObjects,
    ) -> tuple[View, DesiredStateDelta]:
        """Recompute these networks and endpoints. ``have`` is the last known state of the kernel.

        Also returns the view that was used, which is the whole one if a network had to be recomputed.
        """
        delta = DesiredStateDelta(KernelObjects(), KernelObjects(), set(networks))
        for network_id, some in endpoints.items():
            if not (network_id in networks or self._recompute_endpoints(view, network_id, some, have, delta)):
                delta.networks.add(network_id)
        if delta.networks:
            view = view.whole()
            for network_id, members in desired.endpoints_by_network(view, delta.networks).items():
                if network_id in self.parts:
                    set_operations.merge_into(delta.previous, self.parts[network_id].kernel)
                part = desired.desired_network_state(view, network_id, members)
                self._replace(view, network_id, part, have)
                set_operations.merge_into(delta.wanted, part.kernel)
        self._count_omitted_endpoints(delta.networks | endpoints.keys())
        return view, delta

    def objects_to_compare(
        self, view: View, delta: DesiredStateDelta, have: KernelObjects
    ) -> tuple[KernelObjects, KernelObjects]:
        """Return the desired objects that an update affects, and their counterparts in the kernel."""
        wanted = delta.wanted
        actual = set_operations.intersection(have, delta.previous)
        set_operations.merge_into(actual, set_operations.intersection(have, wanted))
        for element in actual.elements.keys() - wanted.elements.keys():
            others = (part.kernel.elements for part in self.parts.values())
            if not elements.device_name_in_key(element) and any(element in each for each in others):
                del actual.elements[element]  # another network still needs the same nftables set element
        new_hosts = view.hosts != self._hosts
        if new_hosts:
            self._hosts = dict(view.hosts)
        if delta.networks or new_hosts:
            self._add_firewall_objects(view, have, wanted, actual)
        return wanted, actual

    def _recompute_endpoints(
        self,
        view: View,
        network_id: NetworkId,
        endpoints: Iterable[EndpointId],
        have: KernelObjects,
        delta: DesiredStateDelta,
    ) -> bool:
        """Recompute the kernel objects of only these endpoints and services.

        Returns False, leaving ``delta.wanted`` unchanged, if the whole network must be recomputed.
        """
        part = self.parts.get(network_id)
        rows = KernelObjects()
        if part is None and not any(_is_local_endpoint(view, id_) for id_ in endpoints):
            return True  # this host has no endpoint of the network, so it needs no entries for remote ones
        if part is None or part.unknown or not (part.local or part.has_services):
            return False
        if network_id not in view.networks or view.me not in view.hosts:
            return False
        if is_ipvlan_l3(view.networks[network_id]):
            return False  # in ipvlan l3 modes remote endpoints need routes, which are computed per network
        # On macvlan and ipvlan networks, remote endpoints are reached over the LAN and need no FDB entries.
        if view.networks[network_id].driver in objects.CONTAINER_DEVICE_KINDS:
            return not any(id_ in part.local or _is_local_endpoint(view, id_) for id_ in endpoints)
        local: dict[EndpointId, Endpoint | None] = {}
        for id_ in endpoints:
            endpoint = view.endpoints.get(id_)
            if endpoint is not None and endpoint.network != network_id:
                endpoint = None
            if has_mac_or_ip_conflict(part, id_, endpoint):
                return False
            if id_ in part.services or id_ in view.services:
                set_operations.merge_into(delta.previous, remove_service(part, id_))
                if id_ in view.services:
                    set_operations.merge_into(
                        rows, add_service(part, view.networks[network_id], id_, view.services[id_])
                    )
                continue
            here = endpoint is not None and endpoint.host == view.me
            if here or id_ in part.local:
                local[id_] = endpoint if here else None
            set_operations.merge_into(delta.previous, remove_remote_endpoint(part, id_))
            if endpoint is not None and not here:
                add_remote_endpoint(part, view, id_, endpoint)
                set_operations.merge_into(rows, remote_endpoint_entries(part, id_))
        if local and (
            have.firewall != self._firewall
            or not self._recompute_local_endpoints(view, part, local, rows, delta.previous)
        ):
            return False
        set_operations.merge_into(delta.wanted, rows)
        return True

    def _recompute_local_endpoints(
        self,
        view: View,
        part: DesiredNetworkState,
        endpoints: Mapping[EndpointId, Endpoint | None],
        wanted: KernelObjects,
        previous: KernelObjects,
    ) -> bool:
        """Recompute the objects of local endpoints that were added, changed or removed (None).

        The network's own devices are also recomputed if they depend on these endpoints. Returns False if the
        whole network must be recomputed instead.
        """
        removed = {id_ for id_, endpoint in endpoints.items() if endpoint is None}
        if part.local.keys() <= removed:
            return False
        network = view.networks[part.id]
        before = KernelObjects()
        after = KernelObjects()
        was = bool(part.host_access), bool(part.publishing)
        for id_, endpoint in endpoints.items():
            set_operations.merge_into(before, part.local_objects.pop(id_, KernelObjects()))
            if id_ in part.local:
                remove_local_endpoint(part, id_)
            if endpoint is not None:
                if has_mac_or_ip_conflict(part, id_, endpoint):
                    return False  # another endpoint in this batch has the same MAC or address
                add_local_endpoint(part, id_, endpoint)
                set_operations.merge_into(
                    after, desired.add_local_endpoint_objects(part, view, id_, endpoint, network)
                )
        now = (bool(part.host_access), bool(part.publishing))
        host = names.host(part.id)
        if now != was:
            set_operations.merge_into(before, part.devices)
            part.devices = desired.devices(view, part, network)
            set_operations.merge_into(after, part.devices)
            if host in part.kernel.links:
                return False
        if host in before.links or host in after.links:
            return False
        set_operations.subtract_in_place(part.kernel, before)
        set_operations.merge_into(part.kernel, after)
        set_operations.merge_into(self.removed, _locally_removed_objects(before, after))
        set_operations.subtract_in_place(self.removed, after)
        set_operations.merge_into(previous, before)
        set_operations.merge_into(wanted, after)
        return True

    def _replace(
        self, view: View, network_id: NetworkId, part: DesiredNetworkState, found: KernelObjects
    ) -> None:
        """Replace a network's desired state, and note which old objects may be deleted immediately."""
        if part.unknown:
            treat_existing_as_desired(part, found, view.cluster)
        before = self.parts.pop(network_id, DesiredNetworkState(network_id))
        if _has_local_state(part):
            self.parts[network_id] = part
        # If the network's record has only just arrived, its attachments may follow, so delete nothing yet.
        if not (before.unknown and network_id in view.networks):
            set_operations.merge_into(self.removed, _locally_removed_objects(before.kernel, part.kernel))
        set_operations.subtract_in_place(self.removed, part.kernel)
        set_operations.clear_gradually(before.kernel)

    def _add_firewall_objects(
        self, view: View, have: KernelObjects, wanted: KernelObjects, actual: KernelObjects
    ) -> None:
        """Add the nftables rules, and the set elements for member hosts, to ``wanted`` and ``actual``.

        If the nftables tables must be recreated, the set elements of all networks are added too.
        """
        self._firewall = wanted.firewall = desired.render_firewall_rules(view, self.parts)
        actual.firewall = have.firewall
        before = self._members
        self._members = desired.member_elements(view) if wanted.firewall else {}
        # Unlike a member's element, that of an interface does not depend on records that may yet arrive.
        self.removed.elements |= {
            key: b"" for key in before.keys() - self._members.keys() if key.set == "public"
        }
        if wanted.firewall != actual.firewall:
            wanted.elements = dict(self._members)
            for part in self.parts.values():
                wanted.elements |= part.kernel.elements
            actual.elements = dict(have.elements)
        elif before != self._members:
            wanted.elements.update(self._members)
            for element in before.keys() | self._members.keys():
                if element in have.elements:
                    actual.elements[element] = have.elements[element]

    def _count_omitted_endpoints(self, networks: Iterable[NetworkId]) -> None:
        for network_id in networks:
            part = self.parts.get(network_id)
            if part is not None and part.omitted:
                self.omitted[network_id] = len(part.omitted)
            else:
                self.omitted.pop(network_id, None)


def _has_local_state(part: DesiredNetworkState) -> bool:
    """Return whether a network has anything to track on this host: devices, or problems to report."""
    return bool(part.kernel.links or part.omitted)


def treat_existing_as_desired(part: DesiredNetworkState, found: KernelObjects, mark: str) -> None:
    """Make a network's existing kernel objects its desired state, so that they are left unchanged.

    This is for a network that cannot be computed, because its record or this host's is missing.

    If the kernel has lost the network's nftables set elements, the elements for its endpoints are restored,
    and the network is isolated like an internal one.
    """
    guards = part.kernel.elements
    part.kernel = set_operations.objects_of_network(found, mark, part.id)
    guards |= firewall_elements.unknown_network_isolation_elements(part.kernel.links.values())
    if part.kernel.elements:
        guards = {element: data for element, data in guards.items() if element in found.elements}
    part.kernel.elements |= guards


def _is_local_endpoint(view: View, id_: EndpointId) -> bool:
    endpoint = view.endpoints.get(id_)
    return endpoint is not None and endpoint.host == view.me


def _locally_removed_objects(before: KernelObjects, after: KernelObjects) -> KernelObjects:
    """Return the objects that are in ``before`` but not in ``after`` because a local record was removed.

    If the network has left this host, that is all of ``before``. Otherwise it is the devices, FDB entries,
    routes and nftables set elements of local endpoints.
    """
    if not after.links:
        return msgspec.structs.replace(before, firewall="")
    gone = set_operations.difference(msgspec.structs.replace(before, fdb={}, neigh={}), after)
    return KernelObjects(
        routes=gone.routes,
        addrs={addr: None for addr in gone.addrs if addr.dev.startswith(names.SHIM)},
        elements=gone.elements,
        links={name: link for name, link in gone.links.items() if link.kind in objects.ATTACHED_KINDS},
        fdb={key: target for key, target in before.fdb.items() if target.local and key not in after.fdb},
    )
