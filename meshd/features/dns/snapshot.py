"""The copy of the cluster's names from which a standby answers (standby.py). No I/O."""

from ipaddress import ip_address, ip_network

import msgspec

from meshd.features.dns import message
from meshd.features.dns.message import Question
from meshd.features.dns.zone import ALL, DOMAIN, TASKS


class NetworkNames(msgspec.Struct, frozen=True):
    """The names that exist on one network, in lower case."""

    suffix: str  # a dot and the network's name
    subnets: list[str]
    endpoints: list[str]  # including the network's former names
    services: list[str]


class ContainerView(msgspec.Struct, frozen=True):
    """The part of the cluster that one container sees."""

    networks: list[str]  # keys of ``NameSnapshot.networks``
    search: tuple[str, ...]  # see zone.QuerySender
    replies: list[tuple[Question, bytes]]  # the current UDP replies to its recent questions
    vacant: list[str] = []  # the names of its Compose project's stopped containers
    domains: list[str] = []  # its search domains


class NameSnapshot(msgspec.Struct, frozen=True):
    """The names that this host's containers may ask for."""

    networks: dict[str, NetworkNames] = {}
    static: list[str] = []  # from `meshctl dns add`
    views: dict[str, ContainerView] = {}  # by the container's key

    def has(self, view: ContainerView, question: Question) -> bool:
        """Return whether the cluster, and not the site's resolver, has the answer to a question."""
        name = question.name
        networks = [self.networks[each] for each in view.networks]
        if f".{name}".endswith(f".{DOMAIN}"):
            return True
        if question.type == message.PTR and (ip := message.address_from_ptr_name(name)):
            return any(ip_address(ip) in ip_network(cidr) for each in networks for cidr in each.subnets)
        return question.type in (message.A, message.AAAA) and any(
            short in self.static
            or self.is_service(view, listed := short.removeprefix(f"{ALL}.").removeprefix(f"{TASKS}."))
            or self.is_vacant(view, listed)
            or any(
                _matches_network_name(each, network, network.endpoints)
                for network in networks
                for each in {short, listed}
            )
            for short in {name.removesuffix(each).removesuffix(f".{DOMAIN}") for each in ("", *view.search)}
        )

    def is_vacant(self, view: ContainerView, name: str) -> bool:
        """Return whether NAME or NAME.NETWORK belongs to a stopped container of the container's project."""
        return any(_matches_network_name(name, self.networks[id_], view.vacant) for id_ in view.networks)

    def is_service(self, view: ContainerView, name: str) -> bool:
        """Return whether NAME or NAME.NETWORK is a service on one of the container's networks."""
        return any(
            _matches_network_name(name, self.networks[id_], self.networks[id_].services)
            for id_ in view.networks
        )


def _matches_network_name(name: str, network: NetworkNames, names: list[str]) -> bool:
    return any(each in names for each in {name, name.removesuffix(network.suffix)})
