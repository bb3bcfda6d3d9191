"""Keeps the lookup tables (tables.py) in step with the store."""

from abc import abstractmethod

import msgspec
import structlog

from meshd.core.state.networks.added_subnets import with_added_subnets
from meshd.core.state.networks.encrypted import is_encrypted, with_encryption
from meshd.core.state.networks.request import why_unusable
from meshd.core.state.networks.retired import RetiredSubnetUsers
from meshd.core.state.store import Change, Store
from meshd.model import (
    NO_PARENT,
    Attachment,
    Body,
    Bridge,
    DataLocation,
    Endpoint,
    EndpointId,
    Grant,
    HostFacts,
    HostId,
    Item,
    Kind,
    MemberFacts,
    Network,
    NetworkId,
    Service,
    text_id,
)
from meshd.system.agent.tables import Tables

log = structlog.get_logger()


class LiveTables(Tables):
    """Tables together with the code that updates them. Only Cluster calls that code."""

    def __init__(self, me: HostId, boot_id: str, mark: str, store: Store, own_vtep: bytes) -> None:
        super().__init__(me, boot_id, mark, store)
        self._own_vtep = own_vtep

    @abstractmethod
    def reprogram(self, network: NetworkId | None, endpoint: EndpointId | None = None) -> None:
        """Update the kernel for one endpoint or service, for one network, or (with None) for all networks."""

    def set_own_vtep(self, packed: bytes) -> None:
        """Set the local address from which this host sends VXLAN packets.

        Behind NAT, this address differs from the one in this host's record, to which peers send their
        packets.
        """
        if packed == self._own_vtep:
            return
        self._own_vtep = packed
        if (facts := self.hosts.get(self.me)) is not None:
            self.hosts[self.me] = msgspec.structs.replace(facts, vtep=packed)
            self.reprogram(None)

    def update_tables(self, change: Change, now: float) -> list[Change]:
        """Update the lookup tables after one record in the store has changed.

        A network's subnets also depend on grants, endpoints and services. If they have changed, the result
        has a change of the network's record to itself, which the features must get after ``change``.
        """
        kind, item_id = change.key
        item = change.item
        body = change.body
        if item is not None:
            self.usage.observe(item, now)
        elif kind in (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT):
            self.usage.forget(item_id, now)
        networks: list[NetworkId] = []
        match kind:
            # Endpoints are matched first for speed, because there may be 100,000 of them.
            case Kind.ENDPOINT | Kind.LOCAL_ENDPOINT:
                self._update_endpoint(item_id, body if isinstance(body, Endpoint) else None)
                networks = self._update_retired_users(change)
            case Kind.SERVICE | Kind.LOCAL_SERVICE:
                networks = self._update_retired_users(change)
            case Kind.GRANT if item is not None:
                self.grants.add(item)
                if isinstance(item.body, Grant) and (item.body.opens or item.body.parent == NO_PARENT):
                    networks = [item.body.network]
            case Kind.GRANT if change.before is not None and isinstance(change.before.body, Grant):
                self.grants.remove(item_id)
                networks = [change.before.body.network]
            case Kind.MEMBER if _member_name(change.former) != _member_name(body):
                self._hosts_by_name = None
            case Kind.FORGOTTEN:
                _set_or_remove(self.forgotten, item_id, body)
                self.follow_host(item_id)
            case Kind.HOST:
                self.follow_host(item_id, item)
            case Kind.NETWORK | Kind.LOCAL_NETWORK:
                self._update_network(item_id, body if isinstance(body, Network) else None)
            case Kind.ATTACHMENT:
                _set_or_remove(self.attachments, item_id, body if isinstance(body, Attachment) else None)
            case Kind.DATA_LOCATION if isinstance(location := body or change.former, DataLocation):
                _set_or_remove(self.data_locations, (location.project, location.service), body)
            case Kind.LOCAL_BRIDGE:
                _set_or_remove(self.bridges, item_id, body if isinstance(body, Bridge) else None)
                self.reprogram(item_id)
        return [each for id_ in networks if (each := self._update_subnets(id_))]

    def follow_host(self, host: HostId, item: Item | None = None) -> None:
        """Update a host in the lookup table ``hosts``, or remove it if it is forgotten or not admitted.

        ``item`` is the host's HOST record, and defaults to the one in the store.
        """
        item = item or self.store.get(Kind.HOST, host)
        is_removed = host != self.me and (host in self.forgotten or host in self.store.excluded_hosts)
        facts = None
        if not is_removed and item is not None and isinstance(item.body, HostFacts):
            facts = item.body
        before = self.hosts.get(host)
        if host == self.me and facts is not None:
            facts = msgspec.structs.replace(facts, vtep=self._own_vtep)
        _set_or_remove(self.hosts, host, facts)
        if _kernel_relevant_fields(before) != _kernel_relevant_fields(facts):
            self.reprogram(None)

    def _update_endpoint(self, id_: EndpointId, endpoint: Endpoint | None) -> None:
        before = self.endpoints.get(id_)
        _set_or_remove(self.endpoints, id_, endpoint)
        if endpoint is not None and endpoint.host == self.me:
            self.published.put(id_, endpoint.published)
        elif before is not None:
            self.published.put(id_, ())
        if before is not None:
            self.reprogram(before.network, id_)
        if endpoint is not None and (before is None or before.network != endpoint.network):
            self.reprogram(endpoint.network, id_)

    def _update_network(self, network_id: NetworkId, recorded: Network | None) -> None:
        usable = None
        self.retired_users.pop(network_id, None)
        if recorded is not None:
            usable = self._network_with_current_subnets(network_id, recorded)
        _set_or_remove(self.claims, network_id, usable or recorded)
        _set_or_remove(self.networks, network_id, usable)
        self.reprogram(network_id)

    def _network_with_current_subnets(self, network_id: NetworkId, network: Network) -> Network | None:
        """Return the network with the subnets that grants have added, and without the vacated ones.

        Returns None if this version of meshd does not understand the network's record. The record is still
        stored and forwarded.
        """
        extended = with_added_subnets(network, self.grants.opened(network_id))
        before = self.networks.get(network_id)
        if before is not None and is_encrypted(before) and not is_encrypted(extended):
            extended = with_encryption(extended)  # features/encryption repairs the record too
        reason = why_unusable(network_id, extended)
        if reason:
            log.warning(
                "network ignored: this version cannot read its record",
                network=network.name,
                id=text_id(network_id),
                why=reason,
            )
            return None
        return self._without_vacated_subnets(network_id, extended) if extended.retired else extended

    def _without_vacated_subnets(self, network_id: NetworkId, network: Network) -> Network:
        users = self.retired_users[network_id] = RetiredSubnetUsers(network)
        for id_ in self.endpoints.on(network_id):
            users.put(id_, self.endpoints[id_].ips)
        for item in (*self.store.live(Kind.SERVICE), *self.store.live(Kind.LOCAL_SERVICE)):
            if isinstance(item.body, Service) and item.body.network == network_id:
                users.put(item.id, item.body.ips)
        return users.without_vacated()

    def _update_retired_users(self, change: Change) -> list[NetworkId]:
        """Follow an endpoint or a service. Return its network if a subnet is vacated or reoccupied."""
        holder = change.body or change.former
        if not isinstance(holder, Endpoint | Service) or holder.network not in self.retired_users:
            return []
        ips = holder.ips if change.body is not None else ()
        return [holder.network] if self.retired_users[holder.network].put(change.key.id, ips) else []

    def _update_subnets(self, network_id: NetworkId) -> Change | None:
        """Recompute a network's subnets. If they have changed, return a change of its record to itself."""
        item = self.store.get(Kind.NETWORK, network_id) or self.store.get(Kind.LOCAL_NETWORK, network_id)
        if item is None or not isinstance(item.body, Network) or network_id not in self.networks:
            return None  # the network's record has not been processed yet; this happens when it is
        network = self._network_with_current_subnets(network_id, item.body)
        if network is None or network == self.networks.get(network_id):
            return None
        self.networks[network_id] = network
        self.claims[network_id] = network
        self.reprogram(network_id)
        return Change(item.key, item, item)


def _kernel_relevant_fields(facts: HostFacts | None) -> tuple[object, ...] | None:
    """Return the fields of a host's record that affect the kernel's desired state."""
    if facts is None:
        return None
    addresses = {*facts.addresses, *facts.nic_addresses}
    return facts.vtep, addresses, facts.underlay_mtu, facts.tunnel, facts.tunnel_port, facts.nic


def _set_or_remove(mapping: dict, key: object, value: object | None) -> None:  # type: ignore[type-arg]
    if value is None:
        mapping.pop(key, None)
    else:
        mapping[key] = value


def _member_name(body: Body) -> str | None:
    return body.name if isinstance(body, MemberFacts) else None
