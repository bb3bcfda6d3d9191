"""The main tables get a feature's rules with its first use, and lose them after its last."""

from contextlib import suppress

import pytest

from meshd.core.plan import linklocal, marks
from meshd.core.plan.elements import FIELDS, SETS, build_element, pack_map_data
from meshd.core.plan.firewall import render
from meshd.core.plan.rulesets import Ruleset
from meshd.errors import KernelError
from meshd.features.policy.nftables import chains
from meshd.features.policy.nftables.needs import rulesets_without_verdicts
from meshd.system.kernel.firewall import nfttool
from meshd.system.kernel.firewall.nft import UNKNOWN, NftTableManager
from meshd.system.kernel.netlink.own_events import OwnEvents

TEXT = render(gossip_port=7947, vxlan_port=4789)


def example(name):
    """Return one element for a set."""
    key, value = (
        [b"mo1" if "ifname" in kind else b"\x06" * FIELDS[kind].size for kind in kinds]
        for kinds in (SETS[name].key, SETS[name].data)
    )
    return {build_element(name, *key): pack_map_data(name, *value)}


PLAIN, PUBLISHED = example("members4"), example("everywhere4")


@pytest.fixture
def start(netns):
    """Return a function that gives the NftTableManager of a daemon that has just started."""
    opened = []
    yield lambda: opened.append(NftTableManager(OwnEvents())) or opened[-1]
    for each in opened:
        each.close()


@pytest.fixture
def firewall(netns, start):
    made = start()
    netns.call(made.set, TEXT, PLAIN)
    return made


def listing(netns):
    return netns.run("nft", "list", "ruleset").stdout


@pytest.mark.long
def test_each_optional_set_comes_and_goes_alone(netns, firewall):
    before, tables = listing(netns), netns.json("nft", "-j", "list", "tables")
    for name in (name for name, spec in SETS.items() if spec.optional and not spec.learned):
        netns.call(firewall.change, example(name), {})
        assert netns.call(firewall.read_elements) == PLAIN | example(name)
        netns.call(firewall.change, {}, example(name))
        netns.call(firewall.prune, 0)
        assert listing(netns) == before
    assert netns.json("nft", "-j", "list", "tables") == tables  # the same handles: none was recreated


def test_a_restarted_daemon_keeps_the_loaded_rules_until_their_last_use(netns, firewall, start):
    before = listing(netns)
    netns.call(firewall.change, PUBLISHED, {})
    restarted, generation = start(), netns.call(firewall.socket.generation)
    assert netns.call(restarted.current, TEXT) == (TEXT, PLAIN | PUBLISHED)
    netns.call(restarted.follow_tables)
    assert netns.call(firewall.socket.generation) == generation
    assert "dnat ip to" in listing(netns)
    netns.call(restarted.change, {}, PUBLISHED)
    netns.call(restarted.prune, 0)
    assert listing(netns) == before


def test_a_container_that_restarts_reloads_no_rules(netns, firewall):
    netns.call(firewall.change, PUBLISHED, {})
    before = netns.run("nft", "--handle", "list", "ruleset").stdout
    netns.call(firewall.change, {}, PUBLISHED)
    netns.call(firewall.prune, 3600)
    netns.call(firewall.change, PUBLISHED, {})
    assert netns.run("nft", "--handle", "list", "ruleset").stdout == before


def test_elements_that_packets_have_added_outlast_a_change_of_rules(netns, firewall):
    netns.call(firewall.change, linklocal.address_claim_elements("mh1", "mo12345678"), {})
    netns.run("nft", "add element bridge meshd m_claim_rates { 02:00:00:00:00:01 }")
    netns.call(firewall.change, PUBLISHED, {})
    netns.call(firewall.change, {}, PUBLISHED)
    netns.call(firewall.prune, 0)
    assert "02:00:00:00:00:01" in listing(netns)


def test_the_policys_marks_are_guarded_while_this_cluster_has_its_table(netns, firewall):
    for command, guarded in (
        ("add table bridge meshd_policy; add table inet meshd-8472_policy", False),
        ("add table inet meshd_policy", True),
        ("delete table inet meshd_policy", False),
    ):
        netns.run("nft", command)
        netns.call(firewall.follow_tables)
        assert ("m_unvouch" in listing(netns)) == guarded


def test_tracking_trusts_a_mark_only_while_the_main_table_guards_it(netns, firewall):
    policy = Ruleset("policy", chains.SETS, chains.CHAINS)
    tracking = firewall.for_feature_tables(policy.name, policy.sets)
    netns.call(tracking.set, rulesets_without_verdicts(policy, ())[0].text(tracking.table), {})
    for command in ("add", "delete"):
        netns.run("nft", f"{command} table inet meshd_kubeproxy")
        netns.call(firewall.follow_tables)
        rules = listing(netns)
        assert (f"{marks.POD_VERDICT:#010x}" in rules) == ("m_unvouch" in rules) == (command == "add")


def test_loading_rules_does_not_hide_another_programs_change(netns, firewall):
    netns.run("nft", "add table inet meshd_policy; insert rule inet meshd m_input tcp dport 4444 accept")
    with pytest.raises(KernelError, match="another program"):
        netns.call(firewall.follow_tables)
    assert netns.call(firewall.current) == (UNKNOWN, {})
    netns.call(firewall.change, PUBLISHED, {})
    assert netns.call(firewall.current) == (TEXT, PLAIN | PUBLISHED)
    assert "dport 4444" not in listing(netns)


def nft(script):
    nfttool.run(OwnEvents(), ["-f", "-"], script)


def publish(firewall):
    firewall.change(PUBLISHED, {})


def isolate(firewall):
    nft("add table inet meshd_policy")
    firewall.follow_tables()


@pytest.mark.parametrize("reload", [False, True], ids=["flush", "reload"])
@pytest.mark.parametrize(("write", "added"), [(publish, "dnat ip to"), (isolate, "m_unvouch")])
def test_rules_return_if_a_flush_comes_before_their_seal(netns, firewall, monkeypatch, write, added, reload):
    saved = listing(netns) if reload else ""

    def disturbed(script):
        monkeypatch.undo()
        firewall.socket.run(script)
        nft(f"flush ruleset\n{saved}")

    monkeypatch.setattr(firewall.socket, "run", disturbed)
    with suppress(KernelError):
        netns.call(write, firewall)
    netns.call(firewall.set, TEXT, PLAIN)  # the next comparison
    netns.call(write, firewall)
    assert added in listing(netns)
    assert netns.call(firewall.current)[0] == TEXT
