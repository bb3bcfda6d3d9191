"""Only the conntrack entries of connections that their server has closed get a shorter timeout."""

import re
import socket
from contextlib import ExitStack

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshd.system.kernel.firewall.halfclosed import GRACE_S, shorten_server_closed
from tests.support.sockets import ANSWER_S, both_ends, entered, listen

pytestmark = [pytest.mark.namespaces, pytest.mark.guest]

OLD_S, NEW_S = 20_000, 5_000


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


@pytest.fixture
def ns(stack):
    lab = wires.new_id()
    stack.callback(wires.remove, lab)
    made = wires.make_container(lab, "host")
    wires.batch(made, ["link set lo up"])
    wires.nft(made, "table inet site { chain out { type filter hook output priority raw; ct state new; }; }")
    wires.set_sysctls(made, {"netfilter/nf_conntrack_tcp_timeout_close_wait": str(OLD_S)})
    return made


def left_s(ns, client, state="CLOSE_WAIT"):
    tracked = wires.ip("netns", "exec", ns, "cat", "/proc/net/nf_conntrack")
    found = re.search(rf"(\d+) {state} \S+ \S+ sport={client.getsockname()[1]} ", tracked)
    return int(found[1]) if found else 0


def half_closed(stack, ns, listener, ip, closer):
    client, server = both_ends(stack, listener, ns, ip, 80)
    {"client": client, "server": server}[closer].shutdown(socket.SHUT_WR)
    wait_for("the FIN's acknowledgement", ANSWER_S, lambda: left_s(ns, client) > NEW_S)
    return client


@pytest.mark.parametrize("ip", ["127.0.0.1", "::1"])
@pytest.mark.parametrize("zone", ["ct zone set 0", "ct zone set 7", "tcp dport 80 ct original zone set 7"])
def test_only_a_connection_that_the_server_closed_is_shortened(stack, ns, ip, zone):
    wires.nft(ns, f"add rule inet site out {zone}")
    listener = stack.enter_context(listen(ns, 80))
    sleeping = half_closed(stack, ns, listener, ip, "server")
    waiting = half_closed(stack, ns, listener, ip, "client")
    idle, _ = both_ends(stack, listener, ns, ip, 80)
    with entered(ns):
        shorten_server_closed(OLD_S, NEW_S, lambda _: True)
    assert GRACE_S < left_s(ns, sleeping) <= NEW_S
    assert left_s(ns, waiting) > NEW_S
    assert left_s(ns, idle, "ESTABLISHED") > OLD_S


def test_connections_to_other_servers_keep_their_timeout(stack, ns):
    listener = stack.enter_context(listen(ns, 80))
    own, foreign = (half_closed(stack, ns, listener, ip, "server") for ip in ("127.0.0.2", "127.0.0.3"))
    with entered(ns):
        shorten_server_closed(OLD_S, NEW_S, lambda ip: ip == socket.inet_aton("127.0.0.2"))
    assert left_s(ns, own) <= NEW_S
    assert left_s(ns, foreign) > NEW_S


@pytest.mark.parametrize(("idle_s", "expected_s"), [(3_000, NEW_S - 3_000), (9_000, GRACE_S)])
def test_the_timeout_counts_from_the_last_packet(stack, ns, idle_s, expected_s):
    client = half_closed(stack, ns, stack.enter_context(listen(ns, 80)), "::1", "server")
    for _ in range(2):  # the second sweep must leave a shortened entry alone
        with entered(ns):
            shorten_server_closed(OLD_S + idle_s, NEW_S, lambda _: True)
        assert expected_s / 2 < left_s(ns, client) <= expected_s
    client.sendall(b"more")
    wait_for("the packet to restore the timeout", ANSWER_S, lambda: left_s(ns, client) > NEW_S)
