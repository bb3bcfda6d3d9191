"""When the tunnel of encrypted networks is put right, and when it goes. The kernel is one in memory."""

import errno
from types import SimpleNamespace

import msgspec
import pytest

from meshd.core.plan import tunnel
from meshd.core.plan.tunnel import ROUTES, ActualPeerState
from meshd.errors import KernelError
from meshd.system.agent.tunnels import Tunnels
from tests.support.tunnels import HOSTS, MARK, ME, PEER, THIRD, WANT, FakeWireguard, facts
from tests.unit.steps import raising

MORE = tunnel.desired_tunnel(ME, b"a" * 32, 9, MARK, {**HOSTS, THIRD: facts("c", 3)})


@pytest.fixture
def kernel():
    return FakeWireguard()


@pytest.fixture
def tunnels(kernel):
    return Tunnels(kernel, ME, MARK, lambda coming: WANT)


def test_a_change_is_followed_and_no_change_costs_no_look(tunnels, kernel):
    assert tunnels.ensure(WANT, deletions=False) == []
    assert tunnels.ensure(WANT, deletions=False) == []
    assert (kernel.looks, tunnels.by) == (1, "kernel")
    tunnels.ensure(MORE, deletions=False)
    assert len(kernel.seen.peers) == 2
    tunnels.ensure(WANT, deletions=False)
    assert list(kernel.seen.peers) == [b"b" * 32]
    assert tunnels.findings(WANT) == []


def test_what_others_changed_is_put_right_and_told(tunnels, kernel):
    tunnels.ensure(WANT, deletions=False)
    kernel.seen = msgspec.structs.replace(kernel.seen, routes=frozenset(ROUTES) - {tunnel.UNREACHABLE})
    assert tunnels.ensure(WANT, deletions=False, look=True) == [
        ("route", "unreachable fd6d:6573:6864:bad:cafe::/80")
    ]
    assert tunnels.ensure(WANT, deletions=False, look=True) == []


def test_a_refusal_is_kept_until_it_works(tunnels, kernel):
    kernel.refuses = KernelError("no")
    tunnels.ensure(WANT, deletions=False)
    assert tunnels.trouble is kernel.refuses
    assert kernel.barred == 1, "whatever is wrong, nothing leaves by the default route"
    kernel.refuses = None
    tunnels.ensure(WANT, deletions=False)
    assert tunnels.trouble is None
    assert tunnels.findings(WANT) == []


def test_it_goes_with_the_last_encrypted_network_and_not_while_one_is_there(tunnels, kernel):
    tunnels.ensure(WANT, deletions=False)
    tunnels.drop(WANT, deletions=True)
    assert kernel.removed == 0
    tunnels.drop(None, deletions=False)
    tunnels.drop(None, deletions=True)
    assert kernel.removed == 1


def test_a_daemon_that_lost_its_state_takes_down_nothing_before_it_is_in_sync(tunnels, kernel):
    tunnels.drop(None, deletions=False)
    assert kernel.removed == 0
    tunnels.drop(None, deletions=True)
    assert kernel.removed == 1


def test_peers_that_an_earlier_daemon_had_go_only_once_in_sync(tunnels, kernel):
    Tunnels(kernel, ME, MARK, None).ensure(MORE, deletions=False)
    for deletions, peers in ((False, 2), (True, 1)):
        tunnels.ensure(WANT, deletions=deletions, look=True)
        assert len(kernel.seen.peers) == peers
    kernel.refuses = KernelError("nothing is to be written")
    tunnels.ensure(WANT, deletions=True, look=True)
    assert tunnels.trouble is None


def test_a_removal_that_is_refused_is_tried_again_and_the_tunnel_may_come_and_go_once_more(tunnels, kernel):
    for times in (1, 2):
        tunnels.ensure(WANT, deletions=False)
        assert tunnels.findings(WANT) == []
        kernel.remove = raising(KernelError("busy"))
        tunnels.drop(None, deletions=False)
        assert tunnels.trouble.what == "busy"
        del kernel.remove
        tunnels.drop(None, deletions=False)
        assert (tunnels.trouble, kernel.removed) == (None, times)


def test_silent_peers_are_named_once_they_had_time_and_nothing_is_said_of_a_tunnel_that_is_not_wanted(
    tunnels, kernel, monkeypatch
):
    now, calling = 1000.0, tunnel.desired_tunnel(ME, b"a" * 32, 9, MARK, HOSTS, {PEER})
    monkeypatch.setattr("meshd.system.agent.tunnels.time", SimpleNamespace(monotonic=lambda: now))
    tunnels.ensure(calling, deletions=False)
    ((key, peer),) = calling.peers.items()
    kernel.seen.peers[key] = ActualPeerState(
        peer.address, peer.endpoint, peer.port, peer.keepalive, float("inf")
    )
    for unanswered in (set(), {key}):
        now += tunnel.SILENT_S
        tunnels.ensure(calling, deletions=False, look=True)
        assert tunnels.unanswered == unanswered
    kernel.refuses, kernel.bar = KernelError("first"), raising(KernelError("second"))
    tunnels.ensure(MORE, deletions=False)
    assert (tunnels.trouble.what, tunnels.barrier_fault) == ("first", "second")
    assert tunnels.ensure(None, deletions=False, look=True) == []
    assert (tunnels.trouble, tunnels.unanswered, tunnels.by, tunnels.barrier_fault) == (None, set(), "", "")


def test_a_kernel_without_ipv6_has_lost_no_barrier(tunnels, kernel):
    kernel.refuses = KernelError("no IPv6", errno=errno.EAFNOSUPPORT)
    kernel.bar = raising(kernel.refuses)
    tunnels.ensure(WANT, deletions=False)
    assert (tunnels.trouble, tunnels.barrier_fault) == (kernel.refuses, "")


@pytest.mark.parametrize("refusal", [None, KernelError("no WireGuard")])
def test_a_detour_is_reported_while_it_lasts_whether_or_not_the_tunnel_works(tunnels, kernel, refusal):
    kernel.refuses = refusal
    for kernel.diverted in ("", "by eth0", ""):
        tunnels.ensure(WANT, deletions=False, look=True)
        assert tunnels.barrier_fault == kernel.diverted


def test_all_that_others_changed_at_once_is_told(tunnels, kernel):
    tunnels.ensure(MORE, deletions=False)
    kernel.seen.peers.clear()
    assert len(tunnels.findings(MORE)) == len({*tunnels.ensure(MORE, deletions=False, look=True)}) == 2


def test_the_tunnel_of_a_former_identity_is_replaced_unless_kept_networks_still_use_it(tunnels, kernel):
    kernel.former = [7, 8]
    tunnels.ensure(msgspec.structs.replace(WANT, only_kept=True), deletions=True)
    assert (kernel.former, kernel.barred) == ([7, 8], 0)
    tunnels.ensure(WANT, deletions=False)
    assert (kernel.former, kernel.barred, tunnels.findings(WANT)) == ([], 1, [])


def test_an_unused_tunnel_of_a_former_identity_is_deleted_once_in_sync(tunnels, kernel):
    kernel.former = [7, 8]
    for deletions, left in ((False, [7, 8]), (True, [])):
        tunnels.drop(None, deletions=deletions)
        assert kernel.former == left
