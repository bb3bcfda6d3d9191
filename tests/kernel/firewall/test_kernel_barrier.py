"""The policy barrier's tc filters, without any nftables rules. A socket's mark stands for the rules' verdict."""

import contextlib
import random
import socket

import pytest

from meshd.core.plan import barrier
from meshd.core.plan.marks import GUARDED, JUDGED_IN, JUDGED_OUT
from meshd.core.plan.objects import KernelObjects, Link
from meshd.core.plan.reserved_numbers import (
    ACCELERATION_PREFERENCE,
    CLOSED_TAP_PREFERENCE,
    SECOND_PASS_PREFERENCE,
)
from meshd.core.plan.rulesets import Ruleset
from meshd.features.diagnose.evidence.survey import DropCounters, survey
from meshd.system.kernel.namespace import Namespace
from tests.support.safety import promise

BRIDGE, PORT, OTHER = "mo00000001", "mh00000001", "mh00000002"
LINKS = {BRIDGE: Link(BRIDGE, "bridge", "", 0)} | {
    name: Link(name, "veth", "", 0, master=BRIDGE) for name in (PORT, OTHER)
}
MAC, EXPERIMENTAL, ARP, IPV6 = bytes.fromhex("020000000001"), 0x88B5, 0x0806, 0x86DD
KEY = Ruleset("policy", barrier.SETS, {"bridge": ""}).key
INGRESS, EGRESS = KEY("barred_in", PORT), KEY("barred_out", PORT, BRIDGE, MAC)


class Site:
    def __init__(self, netns, stack):
        self.netns, self._stack = netns, stack
        script = [f"link add {BRIDGE} up type bridge"]
        for name in (PORT, OTHER):
            script += [
                f"link add {name} up master {BRIDGE} type veth peer name x{name}",
                f"link set x{name} up",
            ]
        netns.run("ip", "-batch", "-", input="\n".join(script))
        self.sender = stack.enter_context(netns.call(socket.socket, socket.AF_PACKET, socket.SOCK_RAW))
        self.restart()

    def restart(self):
        self.barrier = self._stack.enter_context(self.netns.call(Namespace)).barrier

    def write(self, changes, has_rules=True):
        self.barrier.lift(changes, LINKS)
        self.barrier.extend(LINKS, (), has_rules=has_rules)

    def repair(self, deletions=True):
        return self.barrier.repair(LINKS, has_rules=True, deletions=deletions)

    def leaves(self, port, source=MAC, mark=0, kind=EXPERIMENTAL, payload=bytes(46)):
        """Return whether a frame passes a port's egress filters. The sender learns of a drop."""
        self.sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        try:
            return bool(self.sender.sendto(bytes(6) + source + kind.to_bytes(2) + payload, (port, 0)))
        except OSError:
            return False


@pytest.fixture
def site(netns):
    with contextlib.ExitStack() as stack:
        yield Site(netns, stack)


def icmpv6(kind):
    return bytes(6) + bytes([58]) + bytes(33) + bytes([kind])


@pytest.mark.guest
def test_only_judged_packets_and_neighbour_discovery_reach_an_isolated_endpoint(site):
    site.write({INGRESS: b""})
    assert site.leaves(PORT, mark=JUDGED_IN | 7)
    assert site.leaves(PORT, kind=ARP)
    assert site.leaves(PORT, kind=IPV6, payload=icmpv6(135))
    assert site.leaves(PORT, kind=IPV6, payload=icmpv6(136))
    assert site.leaves(OTHER)
    with promise("the barrier drops unjudged frames"):
        assert not site.leaves(PORT, mark=0x7FFFFFFF ^ JUDGED_IN)
        assert not site.leaves(PORT, kind=IPV6, payload=icmpv6(128))
        assert not site.leaves(PORT, kind=IPV6, payload=icmpv6(135)[:-1])
    site.write({INGRESS: None})
    assert site.leaves(PORT)


@pytest.mark.guest
@pytest.mark.parametrize(("count", "endings"), [(1, 1), (17, 17), (200, 1), (300, 9), (1023, 1023)])
def test_exactly_the_unjudged_frames_of_isolated_senders_are_dropped(site, count, endings):
    rng = random.Random(count)
    lows = [rng.randbytes(4) for _ in range(endings)]
    macs = [(2 * number).to_bytes(2) + lows[number % endings] for number in range(count)]
    elements = [KEY("barred_out", f"mh{n + 9:08x}", BRIDGE, mac) for n, mac in enumerate(macs)]
    site.write(dict.fromkeys(elements, b""))
    assert site.barrier.findings(LINKS) == ([], [])
    for mac in macs:
        with promise("the barrier drops unjudged frames"):
            assert not site.leaves(OTHER, mac, JUDGED_IN)
        assert site.leaves(OTHER, mac, JUDGED_OUT)
        assert site.leaves(OTHER, b"\xfe" + mac[1:])
        assert site.leaves(OTHER, mac[:5] + bytes([mac[5] ^ 1]))
    site.write(dict.fromkeys(elements))
    assert site.barrier.findings(LINKS) == ([], [])


def test_filters_wait_for_the_rules_that_mark_the_packets(site):
    site.write({INGRESS: b""}, has_rules=False)
    assert site.leaves(PORT)
    assert len(site.barrier.findings(LINKS)[0]) == 1
    site.repair()
    with promise("the barrier drops unjudged frames"):
        assert not site.leaves(PORT)


def test_deleted_filters_are_reported_and_restored(site):
    site.write({INGRESS: b"", EGRESS: b""})
    assert site.repair() == []
    site.netns.run("tc", "qdisc", "del", "dev", PORT, "clsact")
    missing, stale = site.barrier.findings(LINKS)
    assert (len(missing), stale) == (3, [])
    assert sorted(site.repair()) == sorted((each.object, each.what) for each in missing)
    assert site.barrier.findings(LINKS) == ([], [])


def test_filters_without_a_record_stay_after_a_restart_until_the_host_is_in_sync(site):
    site.write({INGRESS: b"", EGRESS: b""})
    site.restart()
    site.repair(deletions=False)
    with promise("the barrier drops unjudged frames"):
        assert not site.leaves(PORT, mark=JUDGED_OUT)
        assert not site.leaves(OTHER)
    assert len(site.barrier.findings(LINKS)[1]) == 5
    site.repair()
    assert site.leaves(PORT)
    assert site.barrier.findings(LINKS) == ([], [])


def test_another_programs_ingress_qdisc_is_left_alone_and_reported(site):
    site.netns.run("tc", "qdisc", "add", "dev", PORT, "ingress")
    site.write({INGRESS: b""})
    assert [slot.device for slot in site.barrier.refused] == [PORT]
    assert "bpf" not in str(site.netns.run("tc", "filter", "show", "dev", PORT, "ingress"))
    site.netns.run("tc", "qdisc", "del", "dev", PORT, "ingress")
    site.repair()
    assert not site.barrier.refused


def test_network_guard_of_the_previous_run_stays_until_the_rules_are_loaded(site):
    site.repair()
    assert site.leaves(BRIDGE), "the kernel may have rules that set no mark"
    site.barrier.guard_networks(KernelObjects(links=LINKS))
    site.repair()
    for _ in ("this run", "the next one"):
        with promise("only a marked packet enters a network"):
            assert not site.leaves(BRIDGE)
        assert site.leaves(BRIDGE, mark=GUARDED)
        assert site.leaves(BRIDGE, kind=ARP)
        assert site.barrier.findings(LINKS) == ([], [])
        site.restart()
        site.repair()


def test_only_another_programs_filter_makes_a_guarded_bridge_a_suspect_in_a_trace(site):
    def is_suspect():
        return (
            site.netns.call(lambda: survey({"bridge": BRIDGE}, {}, DropCounters({}, {}, {})))
            .devices["bridge"]
            .filters
        )

    site.barrier.guard_networks(KernelObjects(links=LINKS))
    site.repair()
    assert not is_suspect()
    add, program = ("tc", "filter", "add", "dev", BRIDGE, "egress"), ("bpf", "da", "bytecode", "1,6 0 0 2")
    for preference in (SECOND_PASS_PREFERENCE, CLOSED_TAP_PREFERENCE, ACCELERATION_PREFERENCE):
        site.netns.run(*add, "pref", str(preference), *program)
        assert not is_suspect()
    site.netns.run(*add, "pref", "100", *program)
    assert is_suspect()


def test_barrier_is_a_suspect_in_a_trace_only_if_it_has_dropped_packets(site):
    def is_suspect():
        found = site.netns.call(lambda: survey({"port": PORT}, {}, DropCounters({}, {}, {qdisc: 0})))
        return found.devices["port"].filters

    qdisc = (site.netns.call(socket.if_nametoindex, PORT), "clsact", "clsact")
    site.netns.run("sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1")  # or its multicast would be dropped
    site.write({INGRESS: b""})
    assert not is_suspect()
    assert not site.leaves(PORT)
    assert is_suspect()
