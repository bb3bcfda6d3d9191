"""The lookup tables that are derived from the store. A function that only reads them takes ``Tables``."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Set

from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.plan.publish import LocalPublishedPorts
from meshd.core.state.addresses.grants import GrantBook
from meshd.core.state.addresses.usage import IndexUsageTracker
from meshd.core.state.attachments import AttachmentIndex
from meshd.core.state.compose import DataLocations
from meshd.core.state.endpoints import EndpointIndex
from meshd.core.state.lookup import NetworkIndex
from meshd.core.state.networks.claims import NetworkResourceIndex
from meshd.core.state.networks.retired import RetiredSubnetUsers
from meshd.core.state.store import Store
from meshd.core.swim.members import Member, State, hosts_by_name
from meshd.model import (
    Bridge,
    Forgotten,
    HostFacts,
    HostId,
    Kind,
    NetworkId,
    Removed,
    text_first,
    text_id,
)

SHORT_ID = 8  # hex digits of an id shown in listings


class Tables(ABC):
    """The records, and the lookup tables that are derived from them (livetables.py).

    Features only read the tables, except that address allocation reserves addresses in ``usage``, and adds
    to ``grants`` the grants that it is writing.
    """

    def __init__(self, me: HostId, boot_id: str, mark: str, store: Store) -> None:
        self.me = me
        self.boot_id = boot_id  # the kernel's id of this boot
        self.mark = mark  # identifies this cluster in the aliases of its devices
        self.store = store
        self.networks = NetworkIndex(self._in_use)
        self.claims = NetworkResourceIndex()  # the names, VNIs and subnets that networks use
        # For each network that has retired subnets, the endpoints and services that are still in them.
        self.retired_users: dict[NetworkId, RetiredSubnetUsers] = {}
        self.grants = GrantBook()  # which host owns which addresses
        self.usage = IndexUsageTracker()  # which addresses are in use
        self.endpoints = EndpointIndex()
        self.attachments = AttachmentIndex()  # the namespaces and devices of this host's endpoints
        self.published = LocalPublishedPorts()  # the ports that this host's endpoints publish
        self.bridges: dict[bytes, Bridge] = {}  # this host's LAN bridges
        self.hosts: dict[HostId, HostFacts] = {}  # all hosts, except forgotten and unadmitted ones
        self.forgotten: dict[HostId, Forgotten] = {}
        self.data_locations = DataLocations(self.hosts)
        self.kept: frozenset[NetworkId] = frozenset()
        """Networks that have running containers but no record. Their devices are kept in the kernel."""
        # A cache of the members that have each name; None when it must be rebuilt. It does not depend on the
        # members' states, so that the failure of many hosts does not rebuild it for each of them.
        self._hosts_by_name: dict[str, list[HostId]] | None = None

    @property
    @abstractmethod
    def members(self) -> Mapping[HostId, Member]:
        """All known hosts, this one included."""

    @abstractmethod
    def _alive_ids(self) -> Iterable[HostId]:
        """Return the other hosts that the failure detector takes to be alive."""

    def alive(self) -> list[HostId]:
        """Return the hosts that are alive, this one included."""
        return sorted({self.me, *self._alive_ids()})

    @property
    def may_miss_edits(self) -> bool:
        """Whether a member is unreachable, and so may have edited a record without this host's knowledge.

        A command that seems to change nothing must then write its record again, or an earlier edit would win.
        """
        silent = {id_ for id_, each in self.members.items() if each.state in (State.SUSPECT, State.FAILED)}
        return not silent.issubset(self.gone())

    def gone(self) -> set[HostId]:
        """Return the hosts that have left the cluster or were forgotten."""
        left = {member.id for member in self.members.values() if member.state == State.LEFT}
        return self.forgotten.keys() | left

    def remaining(self) -> set[HostId]:
        """Return the hosts, running or not, that have not left and were not forgotten."""
        return self.members.keys() - self.gone()

    def at_different_sites(self, one: HostId, other: HostId) -> bool:
        """Return whether two hosts may have the same address without being in conflict or the same machine.

        Behind NAT, many sites use the same private addresses. Only the NIC then identifies a machine.
        """
        if not any(host in self.members and self.members[host].facts.hidden for host in (one, other)):
            return False
        first, second = (self.hosts[host].hardware if host in self.hosts else b"" for host in (one, other))
        return not first or first != second

    def host_names(self, hosts: Iterable[HostId]) -> str:
        """Name the first few of ``hosts`` and count the rest, for a message."""
        return text_first(sorted(map(self.host_name, hosts)))

    def has_containers(self, network: NetworkId, host: HostId | None = None) -> bool:
        """Return whether a network has endpoints, on one host or on any. --host-access does not count."""
        ids = self.endpoints.on(network) if host is None else self.endpoints.at(network, host)
        return any(kind_of(self.endpoints[id_]) is not EndpointKind.HOST for id_ in ids)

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
        to mean another host (swim.members.hosts_by_name).
        """
        if self._hosts_by_name is None:
            self._hosts_by_name = {}
            for member in self.members.values():
                self._hosts_by_name.setdefault(member.facts.name, []).append(member.id)
        name = self.bare_name(host)
        namesakes = self._hosts_by_name.get(name, [host])
        if namesakes == [host]:
            return name
        members = [self.members[each] for each in namesakes]
        gone = {each.id for each in members if each.state == State.LEFT or each.id in self.forgotten}
        return name if hosts_by_name(members, gone).get(name, host) == host else text_id(host)[:SHORT_ID]

    def bare_name(self, host: HostId) -> str:
        """Return the name that ``host`` has given itself, which other hosts may share."""
        facts = self.hosts.get(host) or self.forgotten.get(host)
        if facts is not None:
            return facts.name
        member = self.members.get(host)
        return member.facts.name if member is not None else text_id(host)[:SHORT_ID]

    def network_name(self, id_: NetworkId) -> str:
        """Return a network's display name, even after its removal, or its id if the name is unknown."""
        item = self.store.get(Kind.NETWORK, id_) or self.store.get(Kind.LOCAL_NETWORK, id_)
        if item is not None and isinstance(item.body, Removed):
            return item.body.name
        return self.networks.display_name(id_) or text_id(id_)

    @property
    def draining(self) -> bool:
        """Whether the operator has drained this host, so that it accepts no new endpoints."""
        facts = self.hosts.get(self.me)
        return facts is not None and facts.draining
