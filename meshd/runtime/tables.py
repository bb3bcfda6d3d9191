"""The lookup tables that are derived from the store. A function that only reads them takes ``Tables``."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Set

import msgspec
import structlog

from meshd.model import (
    NO_PARENT,
    Attachment,
    Bridge,
    Endpoint,
    EndpointId,
    Forgotten,
    Grant,
    HostFacts,
    HostId,
    Item,
    Kind,
    Network,
    NetworkId,
    text_first,
    text_id,
)
from meshd.plan import names
from meshd.plan.publish import Published
from meshd.runtime.reports import SubnetsChanged
from meshd.state.addresses.grants import GrantBook
from meshd.state.addresses.usage import Usage
from meshd.state.attachments import AttachmentIndex
from meshd.state.endpoints import EndpointIndex
from meshd.state.lookup import NetworkIndex
from meshd.state.networks.added_subnets import with_opened
from meshd.state.networks.claims import Claims
from meshd.state.networks.request import unreadable
from meshd.state.store import Change, Store
from meshd.swim.members import Member, State, bearers

log = structlog.get_logger()

SHORT_ID = 8  # hex digits of an id shown in listings

HOSTS_NAMED = 5


class Tables(ABC):
    """The read-only half of a Cluster: the records, and the lookup tables that are derived from them."""

    def __init__(self, me: HostId, store: Store, own_vtep: bytes) -> None:
        self.me = me
        self.store = store
        self.networks = NetworkIndex(self._in_use)
        self.claims = Claims()  # the names, VNIs and subnets that networks use
        self.grants = GrantBook()  # which host owns which addresses
        self.usage = Usage()  # which addresses are in use
        self.endpoints = EndpointIndex()
        self.attachments = AttachmentIndex()  # the namespaces and devices of this host's endpoints
        self.published = Published()  # the ports that this host's endpoints publish
        self.bridges: dict[bytes, Bridge] = {}  # this host's LAN bridges
        self.hosts: dict[HostId, HostFacts] = {}  # all hosts, except forgotten and unadmitted ones
        self.forgotten: dict[HostId, Forgotten] = {}
        self._own_vtep = own_vtep
        # A cache that maps each host name to the host that commands select by that name, since several hosts
        # may share a name. The whole cache is None when it must be rebuilt.
        self._bearers: dict[str, HostId | None] | None = None

    @property
    @abstractmethod
    def members(self) -> Mapping[HostId, Member]:
        """All known hosts, this one included."""

    @abstractmethod
    def reprogram(self, network: NetworkId | None, endpoint: EndpointId | None = None) -> None:
        """Update the kernel for one endpoint or service, for one network, or (with None) for all networks."""

    @abstractmethod
    def _report(self, event: object) -> None:
        """Pass an event to the features."""

    def gone(self) -> set[HostId]:
        """Return the hosts that have left the cluster or were forgotten."""
        left = {member.id for member in self.members.values() if member.state == State.LEFT}
        return self.forgotten.keys() | left

    def host_names(self, hosts: Iterable[HostId]) -> str:
        """Name the first few of ``hosts`` and count the rest, for a message."""
        return text_first(sorted(map(self.host_name, hosts)), HOSTS_NAMED)

    def has_containers(self, network: NetworkId, host: HostId | None = None) -> bool:
        """Return whether a network has endpoints, on one host or on any. --host-access does not count."""
        ids = self.endpoints.on(network) if host is None else self.endpoints.at(network, host)
        return any(self.endpoints[id_].ifname != names.host(network) for id_ in ids)

    def _in_use(self, twins: Set[NetworkId]) -> set[NetworkId]:
        """Return those of the networks with one name that are in use.

        Against a host-local network, only this host's endpoints count: its containers must not change
        networks because other hosts use the same name.
        """
        local = any(self.store.get(Kind.LOCAL_NETWORK, id_) for id_ in twins)
        return {id_ for id_ in twins if self.has_containers(id_, self.me if local else None)}

    def host_name(self, host: HostId) -> str:
        """Return an unambiguous name for a host, for use in messages and commands.

        Returns a prefix of the host's id instead if the name is unknown, or if a command would take the name
        to mean another host (swim.members.bearers).
        """
        if self._bearers is None:
            self._bearers = bearers(self.members.values(), self.gone())
        name = self.bare_name(host)
        return name if self._bearers.get(name, host) == host else text_id(host)[:SHORT_ID]

    def bare_name(self, host: HostId) -> str:
        """Return the name that ``host`` has given itself, which other hosts may share."""
        facts = self.hosts.get(host)
        if facts is not None:
            return facts.name
        member = self.members.get(host)
        return member.facts.name if member is not None else text_id(host)[:SHORT_ID]

    @property
    def draining(self) -> bool:
        """Whether the operator has drained this host, so that it accepts no new endpoints."""
        facts = self.hosts.get(self.me)
        return facts is not None and facts.draining

    def own_vtep(self, packed: bytes) -> None:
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

    def derive(self, change: Change, now: float) -> None:
        """Update the lookup tables after one record in the store has changed."""
        kind, item_id = change.key
        item, body = change.item, change.body
        if item is not None:
            self.usage.observe(item, now)
        elif kind in (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT):
            self.usage.forget(item_id, now)
        match kind:
            # Endpoints are matched first for speed, because there may be 100,000 of them.
            case Kind.ENDPOINT | Kind.LOCAL_ENDPOINT:
                self._derive_endpoint(item_id, body if isinstance(body, Endpoint) else None)
            case Kind.GRANT if item is not None:
                self.grants.add(item)
                if isinstance(item.body, Grant) and (item.body.opens or item.body.parent == NO_PARENT):
                    self._update_subnets(item.body.network)
            case Kind.GRANT if change.before is not None and isinstance(change.before.body, Grant):
                self.grants.remove(item_id)
                self._update_subnets(change.before.body.network)
            case Kind.CONFIRMED if item is not None:
                self.grants.confirm(item_id)
            case Kind.MEMBER:
                self._bearers = None
            case Kind.FORGOTTEN:
                _set(self.forgotten, item_id, body)
                self._bearers = None
                self.follow_host(item_id)
            case Kind.HOST:
                self.follow_host(item_id, item)
            case Kind.NETWORK | Kind.LOCAL_NETWORK:
                recorded = body if isinstance(body, Network) else None
                known = None if recorded is None else self._known(item_id, recorded)
                _set(self.claims, item_id, known or recorded)
                _set(self.networks, item_id, known)
                self.reprogram(item_id)
            case Kind.ATTACHMENT:
                _set(self.attachments, item_id, body if isinstance(body, Attachment) else None)
            case Kind.LOCAL_BRIDGE:
                _set(self.bridges, item_id, body if isinstance(body, Bridge) else None)
                self.reprogram(item_id)

    def follow_host(self, host: HostId, item: Item | None = None) -> None:
        """Update a host in the lookup table ``hosts``, or remove it if it is forgotten or not admitted.

        ``item`` is the host's HOST record, and defaults to the one in the store.
        """
        item = item or self.store.get(Kind.HOST, host)
        out = host != self.me and (host in self.forgotten or host in self.store.shut_out)
        facts = item.body if not out and item is not None and isinstance(item.body, HostFacts) else None
        before = self.hosts.get(host)
        if host == self.me and facts is not None:
            facts = msgspec.structs.replace(facts, vtep=self._own_vtep)
        _set(self.hosts, host, facts)
        if _programmed(before) != _programmed(facts):
            self.reprogram(None)

    def _derive_endpoint(self, id_: EndpointId, endpoint: Endpoint | None) -> None:
        before = self.endpoints.get(id_)
        _set(self.endpoints, id_, endpoint)
        if endpoint is not None and endpoint.host == self.me:
            self.published.put(id_, endpoint.published)
        elif before is not None:
            self.published.put(id_, ())
        if before is not None:
            self.reprogram(before.network, id_)
        if endpoint is not None and (before is None or before.network != endpoint.network):
            self.reprogram(endpoint.network, id_)

    def _known(self, network_id: NetworkId, network: Network) -> Network | None:
        """Return the network including the subnets that grants have added.

        Returns None if this version of meshd does not understand the network's record. The record is still
        stored and forwarded.
        """
        known = with_opened(network, self.grants.opened(network_id))
        why = unreadable(network_id, known)
        if why:
            log.warning(
                "network ignored: this version cannot read its record",
                network=network.name,
                id=text_id(network_id),
                why=why,
            )
        return None if why else known

    def _update_subnets(self, network_id: NetworkId) -> None:
        """Recompute a network's subnets after a change to a grant that adds subnets to it."""
        item = self.store.get(Kind.NETWORK, network_id)
        if item is None or not isinstance(item.body, Network) or network_id not in self.networks:
            return  # the network's record has not been processed yet; its subnets are computed when it is
        network = self._known(network_id, item.body)
        if network is not None and network != self.networks.get(network_id):
            self.networks[network_id] = self.claims[network_id] = network
            self.reprogram(network_id)
            self._report(SubnetsChanged(network_id, network))


def _programmed(facts: HostFacts | None) -> tuple[bytes, int, bytes, int] | None:
    """Return the fields of a host's record that affect the kernel's desired state."""
    return None if facts is None else (facts.vtep, facts.underlay_mtu, facts.tunnel, facts.tunnel_port)


def _set(mapping: dict, key: bytes | str, value: object | None) -> None:  # type: ignore[type-arg]
    if value is None:
        mapping.pop(key, None)
    else:
        mapping[key] = value
