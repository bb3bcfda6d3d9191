"""The features' routing rules and routes in a real kernel."""

import errno

import pytest

from meshd.core.plan import names
from meshd.core.plan.objects import Addr
from meshd.core.plan.routing import UDP, NextHop, Prefix, RouteSet, RoutingRule, TableRoute
from meshd.core.plan.rulesets import Ruleset
from meshd.errors import KernelError
from meshd.system.agent.routing import RouteReconciler
from meshd.system.kernel.rtnetlink import subnetroutes
from meshd.system.kernel.rtnetlink.routing import Routing
from meshd.system.kernel.rtnetlink.rules import RTM_NEWRULE
from tests.kernel.inplace import DELROUTE, GETROUTE, here  # noqa: F401 - a fixture
from tests.kernel.layout import ip
from tests.support.routing import write_routes

pytestmark = pytest.mark.guest

CLUSTER, OTHER_CLUSTER = "0badcafe", "01234567"
OURS, SECOND, THEIRS = "mo0000000a", "mo0000000b", "mo0000000c"
NOTHING = {"missing": [], "stale": [], "foreign": []}


def way(table, device):
    rules = [RoutingRule(version, table, mark=table, mask=0xFFFF) for version in (4, 6)]
    return rules + [TableRoute(table, Prefix.default(version), (NextHop(device),)) for version in (4, 6)]


SHAPES = [
    *way(1000, OURS),
    RoutingRule(4, 1001, iif="lo", inverted=True),
    RoutingRule(4, 1002, iif=OURS, mark=1 << 31, mask=1 << 31),
    RoutingRule(4, 1002, source=Prefix(ip("10.1.0.0"), 24), protocol=0),
    RoutingRule(6, 1002, to=Prefix(ip("fd01::"), 64), iif="lo"),
    RoutingRule(6, 1003, iif="lo", ip_protocol=UDP, source_ports=(1, 65534), ports=(4789, 4789)),
    TableRoute(1001, Prefix.default(4), (NextHop(SECOND), NextHop(OURS))),
    TableRoute(1001, Prefix.default(6), (NextHop(SECOND, ip("fe80::1")), NextHop(OURS, ip("fe80::1")))),
    TableRoute(1002, Prefix(ip("fd01::"), 64), metric=4_000_000_000),
    TableRoute(1003, Prefix.host(ip("10.2.0.1")), (NextHop(OURS, ip("10.9.0.1")),), mtu=1300),
    TableRoute(1003, Prefix.host(ip("10.2.0.2")), (NextHop(OURS, ip("fe80::1")),)),
]


class Daemon:
    def __init__(self, host, cluster=CLUSTER, shared=False, **options):
        self.cluster, self.keeper = cluster, RouteReconciler(Routing(host.link), lambda: shared)
        self.routes = RouteSet(lambda entry: 1000 <= entry.table < 1010, **options)

    def put(self, entries, **options):
        self.routes.put(None, entries)
        return self.compare(**options)

    def compare(self, **options):
        return write_routes(self.keeper, self.routes, cluster=self.cluster, **options)

    def diff(self):
        found = {kind: [] for kind in NOTHING}
        self.keeper.add_findings(found)
        return {kind: [f"{each.what}: {each.why}" for each in some] for kind, some in found.items()}


def add_bridge(host, name, cluster=CLUSTER):
    host.ip(
        f"link add {name} up type bridge",
        f"link set {name} alias {names.ownership_alias(cluster, bytes(16))}",
    )


@pytest.fixture
def host(here):  # noqa: F811
    here.ip("link set lo up")
    for name, cluster in ((OURS, CLUSTER), (SECOND, CLUSTER), (THEIRS, OTHER_CLUSTER)):
        add_bridge(here, name, cluster)
    return here


def listing(host):
    return sorted(host.run("sh", "-c", "ip rule; ip -6 rule; ip route show table all | sed '/table local/d'"))


def test_every_shape_is_written_repaired_and_removed(host):
    daemon, empty = Daemon(host), listing(host)
    assert (daemon.put(SHAPES), daemon.diff()) == ([], NOTHING)
    written = listing(host)
    for family in ("-4", "-6"):
        host.run("ip", family, "rule", "flush", "priority", "53")
        host.run("ip", family, "route", "flush", "table", "all", "proto", "109")
    assert len(daemon.diff()["missing"]) == len(SHAPES)
    assert (daemon.compare(), listing(host)) == (sorted(each.named for each in SHAPES), written)
    assert (daemon.put([], deletions=False), listing(host)) == ([], empty)


def test_a_restart_writes_nothing_and_an_unrelated_attach_reads_nothing(host):
    Daemon(host).put(SHAPES)
    host.link.sent.clear()
    daemon = Daemon(host, from_records=False)
    daemon.compare()
    daemon.put(SHAPES)
    host.link.asked.clear()
    daemon.keeper.begin(None, CLUSTER)
    daemon.keeper.finish(["mh00000001"], deletions=True)
    assert (host.link.sent, host.link.asked) == ([], [])


def test_leftovers_are_deleted_once_the_host_is_in_sync_even_without_their_rule(host):
    empty = listing(host)
    Daemon(host).put([*way(1000, OURS), *way(1001, SECOND)[2:]])
    daemon = Daemon(host)
    daemon.compare(deletions=False)
    assert (len(daemon.diff()["stale"]), daemon.keeper.deletions_withheld) == (6, True)
    assert (daemon.compare(), listing(host), daemon.keeper.deletions_withheld) == ([], empty, False)


@pytest.mark.parametrize(
    "change",
    [
        f"default dev {SECOND}",
        "blackhole default",
        f"::/0 dev {OURS} proto 109 mtu 1300",
        "prohibit ::/0 proto 109",
    ],
)
def test_an_altered_route_is_shown_and_replaced(host, change):
    daemon = Daemon(host)
    daemon.put(way(1000, OURS))
    written = listing(host)
    host.ip(f"route replace {change} table 1000")
    found = daemon.diff()
    assert "differs: the kernel has" in found["missing"].pop()
    assert (found, len(daemon.compare()), listing(host)) == (NOTHING, 1, written)


def test_surplus_entries_are_deleted_and_other_programs_are_not(host):
    daemon = Daemon(host)
    daemon.put(way(1000, OURS))
    host.ip(
        "rule add pref 53 fwmark 9 lookup 9",
        "rule add pref 100 lookup 1000",
        "rule add pref 53 uidrange 7-7 lookup 1000",
        f"route add 10.7.0.0/24 dev {OURS} table 1000",
    )
    written = listing(host)
    host.ip("rule add pref 53 fwmark 5 lookup 1005", f"route add 10.8.0.0/24 dev {OURS} table 1000 proto 109")
    assert [*map(len, daemon.diff().values())] == [0, 2, 1]
    assert (len(daemon.compare()), listing(host)) == (2, written)


def test_a_surplus_rule_with_fewer_selectors_does_not_take_a_wanted_one_with_it(host):
    daemon, narrow = Daemon(host), RoutingRule(4, 1000, iif=OURS, mark=1, mask=1)
    daemon.put([narrow])
    daemon.put([narrow, RoutingRule(4, 1000, iif=OURS)])
    daemon.put([narrow])
    assert daemon.diff() == NOTHING


def test_another_clusters_entries_are_neither_deleted_nor_replaced(host):
    inert = [RoutingRule(4, 1005, iif="mo0000000f"), RoutingRule(4, 1006, mark=6, mask=6)]
    Daemon(host, OTHER_CLUSTER).put([*way(1000, THEIRS), RoutingRule(4, 1001, iif=THEIRS), *inert])
    theirs, daemon = listing(host), Daemon(host, shared=True)
    daemon.put([*way(1000, OURS), *way(1001, OURS)])
    assert ["another cluster" in each for each in daemon.diff()["missing"]] == [True, True]
    host.ip(f"link delete {OURS}")
    daemon.keeper.remove([daemon.routes])
    assert listing(host) == theirs


def test_rules_come_before_their_device_and_outlast_a_refused_ruleset(host):
    ruleset, late = Ruleset("marks", {}, {}), "mo0000000d"
    daemon = Daemon(host, needed_by=[ruleset])
    daemon.put(way(1000, OURS))
    daemon.keeper.begin({daemon.routes: {*way(1001, late)}}, CLUSTER)
    assert sum("fwmark" in line for line in listing(host)) == 4
    ruleset.error = KernelError("refused")
    add_bridge(host, late)
    daemon.keeper.finish([late], deletions=True)
    assert [*map(len, daemon.diff().values())] == [0, 4, 0]
    ruleset.error = None
    assert (daemon.put(way(1001, late)), daemon.diff()) == ([], NOTHING)


def test_nothing_is_missing_where_ipv6_is_disabled(host):
    host.sysctl("ipv6/conf/all/disable_ipv6", 1)
    daemon = Daemon(host)
    daemon.put(way(1000, OURS))
    assert (daemon.compare(), daemon.diff(), daemon.keeper.refused) == ([], NOTHING, {})


def test_refusals_are_shown_and_retried(host):
    daemon = Daemon(host)
    daemon.put(way(1000, OURS))
    host.link.refuse(RTM_NEWRULE, errno.ENOMEM)
    host.link.refuse(DELROUTE, errno.ENOMEM)
    daemon.put(way(1001, OURS))
    assert daemon.keeper.counts() == {"missing": 2, "stale": 2}
    assert all(each.endswith("the kernel refused: no") for some in daemon.diff().values() for each in some)
    host.link._refusals.clear()
    assert (daemon.compare(), daemon.diff()) == ([], NOTHING)


def test_two_clusters_put_their_rules_ahead_of_a_later_vpn_and_not_of_each_other(host):
    daemons = Daemon(host, shared=True), Daemon(host, OTHER_CLUSTER, shared=True)
    for daemon, entries in zip(daemons, (way(1000, OURS), way(1001, THEIRS)), strict=True):
        daemon.put(entries)
    host.ip(f"route add default dev {SECOND} table 51820")
    before = listing(host)
    host.ip("rule add not fwmark 51820 table 51820", "rule add table main suppress_prefixlength 0")
    assert [each.compare() for each in daemons * 2] == [[]] * 4
    assert {line[:3] for line in listing(host) if "lookup 100" in line} == {"50:", "53:"}
    for mark, device in ((1000, OURS), (1001, THEIRS), (0, SECOND)):
        assert device in host.ip(f"route get 10.1.0.1 mark {mark}")[0]
    host.ip("rule delete pref 51", "rule delete pref 52")
    assert ([each.compare() for each in daemons], listing(host)) == ([[], []], before)


@pytest.mark.parametrize(("own", "bits"), [("10.1.0.1", 24), ("fd01::1", 64), ("fe80::1", 64)])
def test_a_subnet_route_is_restored_beside_another_devices_and_still_goes_with_its_address(host, own, bits):
    family, nodad = ("-6", "nodad") if ":" in own else ("-4", "")
    addrs, index = [Addr(OURS, ip(own), bits)], {OURS: host.link.index_of(OURS)}
    host.ip(f"address add {own}1/{bits} dev {SECOND} {nodad}")
    without = listing(host)
    host.ip(f"address add {own}/{bits} dev {OURS} {nodad}")
    complete = listing(host)
    assert (subnetroutes.find_missing_routes(host.link, addrs, index), len(host.link.asked)) == ([], 1), (
        "no dump"
    )
    host.run("ip", family, "route", "flush", "dev", OURS)
    assert subnetroutes.restore(host.link, subnetroutes.find_missing_routes(host.link, addrs, index))
    assert listing(host) == complete
    host.ip(f"address delete {own}/{bits} dev {OURS}")
    assert listing(host) == without
