"""The life cycle of the nftables tables that a feature owns."""

import itertools
import random

import pytest

from meshd.core.plan.elements import SetSpec
from meshd.core.plan.rulesets import ExpiringElement, Ruleset
from meshd.errors import KernelError
from meshd.system.kernel.firewall import nftelements, nfttool
from meshd.system.kernel.namespace import Namespace

SETS = {
    "ports": SetSpec("bridge", ("ifname",)),
    "classes": SetSpec("inet", ("ipv4_addr",), ("classid",)),
    "ranges": SetSpec("inet", ("ifname", "ipv6_addr", "inet_service"), ("mark",), interval=True),
    "seen": SetSpec("inet", ("ipv4_addr",), learned=True, timeout_s=3600, counted=True),
}
CHAINS = {
    "inet": "chain m_out { type filter hook output priority 0; icmp type echo-request update @m_seen { ip daddr }; }",
    "bridge": "chain m_in { type filter hook prerouting priority 0; iifname @m_ports drop; }",
}
LOCALHOST = bytes((127, 0, 0, 1))


class Daemon:
    """One run of a daemon that has a feature with this ruleset."""

    def __init__(self, netns, chains=CHAINS, sets=SETS):
        self.netns, self.rules = netns, Ruleset("test", sets, chains)
        self.kernel = netns.call(Namespace)
        self.tables = self.kernel.tables_of(self.rules)

    def put(self, owner, elements):
        self.rules.put(owner, elements)
        self.netns.call(self.tables.change, self.rules.take_changes())

    def ports(self, *names):
        self.put("ports", {self.rules.key("ports", name): b"" for name in names})

    def fill(self, last_port=90):
        key, value = self.rules.key, self.rules.value
        prefix = (b"\xfd" + bytes(15), b"\xfd" + b"\xff" * 15)
        self.ports("mh1")
        self.put("maps", {
            key("classes", LOCALHOST): value("classes", 0x10002),
            key("ranges", "mh1", prefix, (80, last_port)): value("ranges", 7),
        })  # fmt: skip

    def repair(self, deletions=True):
        return [what for _, what in self.netns.call(lambda: self.tables.repair(deletions=deletions))]

    def findings(self):
        return [[each.what for each in some] for some in self.netns.call(self.tables.findings, None)]

    def generation(self):
        return self.netns.call(self.kernel._firewall.socket.generation)


@pytest.fixture
def start(netns):
    started = []
    netns.run("ip", "link", "set", "lo", "up")

    def start(*arguments, where=netns):
        started.append(Daemon(where, *arguments))
        return started[-1]

    yield start
    for daemon in started:
        daemon.kernel.close()


def listed(netns):
    return netns.run("nft", "list", "ruleset").stdout


def test_tables_exist_only_while_an_element_is_wanted(start, netns):
    daemon = start()
    assert (daemon.repair(), listed(netns)) == ([], "")
    daemon.ports("mh1")
    assert netns.run("nft", "list", "tables").stdout.count("meshd_test") == 2
    daemon.ports()
    assert listed(netns) == ""


def test_changes_of_every_kind_of_set_are_one_transaction_without_running_nft(start, netns, monkeypatch):
    daemon = start()
    daemon.ports("mh1")
    before = daemon.generation()
    monkeypatch.setattr(nfttool, "run", None)
    daemon.fill()
    daemon.fill(last_port=95)
    assert (daemon.repair(), daemon.findings(), daemon.generation()) == ([], [[], []], before + 2)
    assert '"mh1" . fd00::/8 . 80-95 : 0x00000007' in listed(netns)
    assert "127.0.0.1 : 1:2" in listed(netns)


def test_a_change_too_large_for_one_netlink_batch_is_still_one_transaction(start, netns):
    daemon = start()
    daemon.ports("mh1")
    before = daemon.generation()
    daemon.ports(*(f"mh{number:08x}" for number in range(5000)))
    assert daemon.generation() == before + 1
    netns.run("nft", "add", "table", "ip", "other")  # so that the elements are read again
    assert daemon.findings() == [[], []]


@pytest.mark.parametrize(
    ("edit", "repaired"),
    [
        ("flush ruleset", "table inet meshd_test and table bridge meshd_test"),
        ("insert rule bridge meshd_test m_in accept", "table inet meshd_test and table bridge meshd_test"),
        (
            "add table bridge meshd_test { flags dormant; }",
            "table inet meshd_test and table bridge meshd_test",
        ),
        ("flush set bridge meshd_test m_ports", 'element bridge meshd_test m_ports { "mh1" }'),
        ("add element bridge meshd_test m_ports { mh2 }", 'element bridge meshd_test m_ports { "mh2" }'),
    ],
)
def test_another_programs_edit_is_a_difference_until_it_is_repaired(start, netns, edit, repaired):
    daemon = start()
    daemon.fill()
    before = sorted(listed(netns).splitlines())
    netns.run("nft", edit)
    missing, stale = daemon.findings()
    assert missing + stale == [repaired] == daemon.repair()
    assert (daemon.findings(), sorted(listed(netns).splitlines())) == ([[], []], before)


def test_a_change_after_a_flush_restores_everything(start, netns):
    daemon = start()
    daemon.fill()
    netns.run("nft", "flush", "ruleset")
    daemon.ports("mh1", "mh2")
    assert daemon.findings() == [[], []]


@pytest.mark.parametrize("rebooted", [False, True])
def test_a_restart_with_the_same_state_writes_nothing_even_after_saving_and_loading(
    start, netns, make_netns, rebooted
):
    start().fill()
    where = make_netns() if rebooted else netns
    if rebooted:
        where.run("nft", "-f", "-", input=listed(netns))
    daemon = start(where=where)
    before = daemon.generation()
    daemon.fill()
    assert (daemon.repair(), daemon.findings(), daemon.generation()) == ([], [[], []], before)


def test_after_lost_state_elements_stay_until_the_host_is_in_sync_or_the_feature_removes_them(start, netns):
    start().ports("mh1", "mh2")
    daemon = start()
    daemon.repair(deletions=False)
    netns.run("nft", "flush", "ruleset")
    daemon.repair(deletions=False)
    daemon.ports("mh2")
    daemon.ports()
    assert '{ "mh1" }' in listed(netns)
    assert daemon.tables.inherited
    assert (daemon.repair(), listed(netns)) == ([], "")


def test_an_upgrade_replaces_the_rules_and_keeps_elements_that_still_fit(start, netns):
    old = start()
    old.fill()
    netns.run("ping", "-c2", "-i0.01", "127.0.0.1")
    ((element, usage),) = netns.call(old.tables.counters, "seen").items()
    assert (element.key, usage.packets) == (LOCALHOST, 2)
    assert 3000 < usage.expires_s <= 3600
    chains = CHAINS | {"bridge": CHAINS["bridge"].replace("drop", "counter drop")}
    new = start(chains, SETS | {"classes": SetSpec("inet", ("ipv6_addr",), ("classid",))})
    new.repair(deletions=False)
    assert all(text in listed(netns) for text in ("bytes 0 drop", '{ "mh1" }', "80-90"))
    assert "1:2" not in listed(netns)
    assert [*netns.call(new.tables.counters, "seen")] == [element]


def test_rules_that_the_kernel_refuses_leave_the_old_ones_in_force(start, netns):
    start().fill()
    before = listed(netns)
    with pytest.raises(KernelError):
        start(CHAINS | {"bridge": "chain m_in { iifname @m_absent drop; }"}).fill()
    assert listed(netns) == before


@pytest.mark.guest
def test_a_learned_value_is_replaced_only_if_it_is_still_the_one_that_was_read(netns, start):
    pins = SetSpec("inet", ("ipv4_addr",), ("classid",), learned=True, timeout_s=3600)
    daemon = start(CHAINS, {**SETS, "pins": pins})
    daemon.ports("mh1")
    key = daemon.rules.key("pins", LOCALHOST)
    first, second, third = ({key: ExpiringElement(daemon.rules.value("pins", n), 60)} for n in (1, 2, 3))

    def held():
        chunks = netns.call(nfttool.dump_set, nfttool.SetName("inet", "meshd_test", "m_pins"))
        return [each.data for chunk in chunks for _, each in nftelements.parse_expiring("pins", chunk)]

    assert netns.call(daemon.tables.relearn, {}, second)
    assert not netns.call(daemon.tables.relearn, first, {})
    assert held() == [second[key].data]
    assert netns.call(daemon.tables.relearn, second, third)
    assert held() == [third[key].data]
    assert netns.call(daemon.tables.relearn, third, {})
    assert held() == []


@pytest.mark.guest
@pytest.mark.parametrize(("kind", "bits"), [("ipv4_addr", 32), ("ipv6_addr", 128)])
def test_ranges_of_one_field_can_split_merge_and_touch_without_recreating_the_table(netns, start, kind, bits):
    daemon = start(CHAINS, SETS | {"spans": SetSpec("inet", (kind,), ("classid",), interval=True)})
    rng, rules, handles = random.Random(bits), daemon.rules, set()
    few = [*range(6), 256, 1 << 24, *range((1 << bits) - 2, (1 << bits) + 1)]
    daemon.ports("mh1")
    for edges in [*[few] * 60, *[[*range(2000), 1 << bits]] * 3, []]:
        spans = itertools.pairwise(each for each in edges if rng.random() < 0.7)
        wanted = {
            rules.key("spans", (first, end - 1)): rules.value("spans", rng.randint(1, 2))
            for first, end in spans
            if rng.random() < 0.7
        }
        daemon.put("spans", wanted)
        assert netns.call(daemon.tables.held) == rules.wanted()
        handles.update(daemon.tables._firewall._handles)
    assert len(handles) == len(CHAINS)


@pytest.mark.guest
@pytest.mark.parametrize(("size", "stays"), [(1 << 18, True), (1 << 19, False)])
def test_a_large_map_stays_in_place_in_an_upgrade_unless_its_declaration_changes(netns, start, size, stays):
    pins = SetSpec("inet", ("@nh,96,32",) * 2, ("classid",), learned=True, size=1 << 18, timeout_s=3600)
    old = start(CHAINS, SETS | {"pins": pins})
    old.ports("mh1")
    pin = {old.rules.key("pins", 1, 2): ExpiringElement(old.rules.value("pins", 3), 600)}
    assert netns.call(old.tables.relearn, {}, pin)

    new = start(CHAINS | {"inet": "chain m_new { }"}, SETS | {"pins": pins._replace(size=size)})
    new.ports("mh1")
    (usage,) = netns.call(new.tables.counters, "pins").values()
    assert (usage.expires_s <= 600) == stays  # a copy gets the whole timeout
    assert "m_out" not in listed(netns)
    assert f"size {size}" in listed(netns)
