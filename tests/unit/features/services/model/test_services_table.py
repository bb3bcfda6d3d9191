"""Which endpoints are a service's backends, which get connections, and which UDP flows stay."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.changes.stale_flows import ConntrackEntry
from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.state.endpoints import EndpointIndex
from meshd.features.services.balancing import elements, pools
from meshd.features.services.balancing.balancer import Balancer
from meshd.features.services.balancing.flows import StaleUdpFlowTracker
from meshd.features.services.model.table import Backend, ServiceTable, is_backend_of, service_id
from meshd.model import Endpoint, Network, Service
from tests.lab.labtools import long_except

NET, OTHER_NET = b"n" * 16, b"o" * 16
ME, PEER = b"a" * 16, b"b" * 16
VIP, HOST_IP = bytes((10, 0, 255, 1)), bytes((192, 0, 2, 1))
WEB = Service(NET, "web", 1, (VIP,), ME, ports=("53:5353/udp",), selector=("app=web",))
WEB_ID = service_id(NET, "web")


def endpoint(number, host=ME, **fields):
    base = Endpoint(
        NET, host, f"e{number}", number, (b"\x0a\0" + number.to_bytes(2),), number.to_bytes(6), "eth0"
    )
    return replace(base, **{"labels": ("app=web",), **fields})


class Site:
    """A table and a balancer, fed as the daemon feeds them."""

    def __init__(self):
        self.networks = {id_: Network("blue", "overlay", ()) for id_ in (NET, OTHER_NET)}
        self.endpoints = EndpointIndex()
        self.table = ServiceTable(self.networks, self.endpoints)
        self.balancer = Balancer(ME, self.table, ServiceIndex(), self.networks, self.endpoints)
        self.dirty = {}
        self.table.listeners.append(self.dirty.setdefault)

    def put(self, number, value):
        id_ = number.to_bytes(16)
        before = self.endpoints.pop(id_, None)
        if value is not None:
            self.endpoints[id_] = value
        self.table.endpoint_changed(id_, before, value)
        self.balancer.endpoint_changed(id_, before)

    def serve(self, service, *, remove=False):
        id_ = service_id(service.network, service.name)
        self.table.service_changed(service.network, id_, None if remove else service)

    def flush(self):
        while self.dirty:
            self.balancer.refresh(self.dirty.popitem()[0])
        stale, self.balancer.stale_flows = self.balancer.stale_flows, StaleUdpFlowTracker()
        return stale

    def active(self):
        return [each.endpoint.name for each in self.table.backends(WEB_ID) if each.active]


@pytest.fixture
def site():
    return Site()


def test_without_a_selector_the_name_or_an_alias_selects_but_never_the_hosts_own_endpoint(site):
    site.serve(replace(WEB, selector=()))
    for number, fields in enumerate((
        {"name": "Web"}, {"aliases": ("web",)}, {}, {"name": "web", "network": OTHER_NET},
        {"name": "web", "ifname": names.host(NET)},
    )):  # fmt: skip
        site.put(number, endpoint(number, **fields))
    assert site.active() == ["Web", "e1"]


def test_backends_that_probably_work_are_used_only_while_none_is_ready(site):
    site.serve(replace(WEB, check="tcp:80"))
    site.put(1, endpoint(1, passing=("web",)))
    site.put(2, endpoint(2))
    site.put(3, endpoint(3, PEER, passing=("web",)))
    site.put(4, endpoint(4, failing=("web",)))
    site.put(5, endpoint(5, passing=("web",), draining=True))
    site.put(6, endpoint(6, PEER, draining=True))
    site.table.set_failed_hosts({PEER})
    states = [each.state for each in site.table.backends(WEB_ID)]
    assert states == ["ready", "unhealthy", "failed", "unhealthy", "draining", "failed"]
    for number in (1, 2, 3):
        assert site.active() == [f"e{number}"]
        site.put(number, None)
    assert site.active() == []


def test_a_change_concerns_only_the_services_that_select_the_endpoint(site):
    for number in range(100):
        site.serve(replace(WEB, name=f"s{number}", selector=(f"app={number}",)))
    site.flush()
    site.put(1, endpoint(1, PEER, labels=("app=7",)))
    site.table.set_failed_hosts({PEER})
    assert [*site.dirty] == [service_id(NET, "s7")]


def test_services_that_share_their_first_label_do_not_slow_each_other(site, monkeypatch):
    for number in range(100):
        site.serve(replace(WEB, name=f"s{number}", selector=("a=prod", f"app={number}")))
    asked = []
    monkeypatch.setattr(
        "meshd.features.services.model.table.is_backend_of",
        lambda *pair: asked.append(pair) or is_backend_of(*pair),
    )
    site.put(1, endpoint(1, labels=("a=prod", "app=7")))
    assert len(asked) <= 2


@pytest.mark.parametrize("seed", long_except(range(5), 0))
def test_any_order_of_changes_selects_the_right_backends_and_leaves_nothing_behind(site, seed):
    rng, made = random.Random(seed), {}
    labels = [(), ("a=1",), ("b=2",), ("a=1", "b=2")]
    for _ in range(300):
        number, network = rng.randrange(6), rng.choice((NET, OTHER_NET))
        if rng.random() < 0.6:
            fields = {"labels": rng.choice(labels), "network": network, "draining": rng.random() < 0.2}
            site.put(number, rng.choice((None, *[endpoint(number, rng.choice((ME, PEER)), **fields)] * 2)))
        else:
            service = made[network, number] = replace(
                WEB, network=network, name=f"e{number}", ips=(bytes((10, network[0], 0, number)),),
                selector=rng.choice(labels), affinity=rng.random() < 0.1,
                published=rng.choice(((), ("53:53/udp",), ("192.0.2.1:53:53/udp",), ("192.0.2.0/24:53:53/udp",))),
            )  # fmt: skip
            site.serve(service, remove=rng.random() < 0.3)
        if rng.random() < 0.5:
            site.flush()
        for id_, service in site.table.items():
            expected = sorted(key for key, each in site.endpoints.items() if is_backend_of(service, each))
            assert [each.id for each in site.table.backends(id_)] == expected
    for service in made.values():
        site.serve(service, remove=True)
    site.flush()
    assert [each.wanted() for each in site.balancer.rulesets] == [{}, {}]


def ready(count):
    return [Backend(n.to_bytes(16), endpoint(n), "ready", "", active=True) for n in range(count)]


def test_with_affinity_only_the_clients_of_a_lost_backend_move():
    members, before = pools.assign_affinity_slots(WEB, ready(10), 4)
    _, after = pools.assign_affinity_slots(WEB, ready(9), 4)
    assert {members[old] for old, new in zip(before, after, strict=True) if old != new} == {
        endpoint(9).ips[0]
    }
    assert len(set(before)) == 10


@pytest.mark.parametrize("count", [1, 64, 65, 1024])
def test_every_backend_gets_its_share_of_the_slots(count):
    size, slots = elements.assign_hash_slots(ready(count), 4)
    shares = Counter(slots).values()
    assert (size, len(shares)) == (len(slots), count)
    assert max(shares) - min(shares) <= 1


def test_hosts_whose_ids_collide_get_different_zones():
    hosts = [bytes([number]) + bytes(15) for number in range(5)]
    assert len(set(elements.assign_stable_numbers(hosts).values())) == 5
    assert elements.assign_stable_numbers(hosts) == elements.assign_stable_numbers(reversed(hosts))


def flow(to, port, target, target_port=5353):
    return ConntrackEntry(17, b"\x0a\x09\x09\x09", to, port, target, target_port)


@pytest.mark.parametrize(("to", "port"), [(VIP, 53), (HOST_IP, 1053)])
def test_udp_flows_leave_a_draining_unhealthy_or_detached_backend(site, to, port):
    site.serve(replace(WEB, published=("1053:53/udp",)))
    for number in range(4):
        site.put(number, endpoint(number))
    assert site.flush().is_stale(flow(to, port, to, port), {HOST_IP})  # it began before the service
    site.put(1, endpoint(1, draining=True))
    site.put(2, endpoint(2, health="unhealthy"))
    site.put(3, None)
    stale = site.flush()
    flows = [flow(to, port, endpoint(number).ips[0]) for number in range(4)]
    assert [stale.is_stale(each, {HOST_IP}) for each in flows] == [False, True, True, True]
    assert stale.is_stale(flows[0]._replace(reply_dst=b"\x7f\0\0\1"), {HOST_IP})  # not masqueraded
    assert not stale.is_stale(flow(b"\xc0\0\2\2", port, b"\xc0\0\2\2", port), {HOST_IP})  # passing through
    site.serve(WEB, remove=True)
    assert site.flush().is_stale(flows[0], {HOST_IP})
