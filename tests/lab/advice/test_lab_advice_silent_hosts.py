"""What `meshctl ping` and `trace` conclude about a host that does not answer, and that their advice works."""

import os
import re
import signal
from contextlib import ExitStack, contextmanager, suppress

import pytest

from meshctl.lab.host import wait_for
from tests.lab import dnssite
from tests.lab.advice.site import Site, advised
from tests.lab.advice.tracecases import NOTICED_S, Case, diagnosis, follow, lines, rule, run

pytestmark = pytest.mark.long

PING = "ping host2"
GOSSIP = "meta l4proto {{ tcp, udp }} th dport 7947"
DROP, UNDROP = rule("host2", "inet", "input", f"{GOSSIP} drop")
REJECT = rule("host2", "inet", "input", f"{GOSSIP} reject")[0]
BLOCK, UNBLOCK = rule("lan", "bridge", "forward", f"{GOSSIP} drop")
LOSE = rule("lan", "bridge", "forward", "tcp dport 7947 tcp flags syn numgen inc mod 2 0 drop; tcp dport 7947 tcp flags & psh == psh drop")[0]  # fmt: skip
NARROW = rule("lan", "bridge", "forward", "tcp dport 7947 meta length > 200 drop")[0]
UNPLUG, PLUG = "lan: ip link set p2 down", "lan: ip link set p2 up"
START = "host2: systemctl start meshd"

CASES = {
    "stopped": Case("host2: systemctl stop meshd", PING, "either no daemon runs on host2", "on (host2): (systemctl .*?);", "{0}: {1}", START),
    "rejected": Case(  # the kernel limits the rate of rejections, so the port may seem silent instead
        REJECT, PING, "a firewall (rejects|probably drops)", "(meshctl ping host1)", "host2: {0}", UNDROP, "host2 drops .*reject", UNDROP
    ),
    "dropped by the host": Case(
        DROP, PING, "a firewall probably drops port 7947", "(host2)'s firewall, there: (.*?);", "{0}: {1}", UNDROP, "host2 drops .*7947", UNDROP
    ),
    "dropped on the way": Case(BLOCK, PING, "a firewall probably drops port 7947", "open UDP and TCP port (7947)", UNBLOCK, UNBLOCK),
    "all TCP dropped": Case(
        rule("lan", "bridge", "forward", "meta l4proto tcp drop")[0], PING, "although host2's gossip arrives", "open TCP port ", UNBLOCK, UNBLOCK
    ),
    "unplugged": Case(UNPLUG, PING, "host2 is off or cut off", "see that host2 runs", PLUG, PLUG),
    "no route back": Case(
        "host2: ip route add blackhole 192.0.2.1", PING, "host2 is off or cut off", "routes and firewall, on (host2): (.*)", "{0}: {1}",
        "host2: ip route del blackhole 192.0.2.1", "host2 discards packets to 192.0.2.1", "host2: ip route del blackhole 192.0.2.1",
    ),
    "large packets": Case(NARROW, PING, "or the network may drop large packets", "check the path MTU", UNBLOCK, UNBLOCK),
    "loss": Case(LOSE, PING, "loses packets", "a rate limit or a faulty link", UNBLOCK, UNBLOCK),
}  # fmt: skip


@pytest.fixture(scope="module")
def site(lab2):
    return Site(lab2)


def works(site):
    return site.flows("web db") and diagnosis(site, PING)["ok"]


@pytest.mark.parametrize("name", CASES)
def test_the_host_answers_after_the_advice(site, name):
    follow(site, CASES[name], lambda: works(site))


@contextmanager
def frozen(host):
    pid = host.pid
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        if host.pid == pid and host.alive:
            os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize(
    ("command", "waiting"),
    [(PING, 0), (PING, 120), (PING, 130), ("trace web db", 130)],
    ids=["empty queue", "filling queue", "full queue", "full queue beside a working path"],
)
def test_a_frozen_daemon_is_not_taken_for_a_network_fault(site, command, waiting):
    """The kernel completes 129 connections for a frozen daemon. After that, it ignores them as a firewall would."""
    two = site.lab.hosts[1]
    with frozen(two), ExitStack() as connections:
        with suppress(TimeoutError):
            for _ in range(waiting):
                connections.enter_context(
                    dnssite.connect(site.lab.lan, two.address, tcp=True, port=7947, timeout=1)
                )
        found = diagnosis(site, command)
        (step,) = (each for each in found["steps"] if each["step"] == "daemon")
        assert "frozen" in (step["detail"] if found["ok"] else found["verdict"]), found
        remedy = advised(found, "; if that hangs, ")
        status, restart = re.search("on host2: (meshctl status); if that hangs, (.*)", remedy).groups()
        assert "did not answer" in run(site, f"host2: {status}", check=False)
        two.kill()  # as systemd does when a daemon ignores SIGTERM
        run(site, f"host2: {restart}")
    wait_for("host2 answers", NOTICED_S, lambda: works(site))


def test_a_host_beside_a_working_path_answers_once_the_packet_loss_is_repaired(site):
    try:
        run(site, LOSE)
        advised(diagnosis(site, "trace web db"), "repair the packet loss, and try again")
    finally:
        run(site, UNBLOCK)
    wait_for("host2 answers", NOTICED_S, lambda: not diagnosis(site, "trace web db")["remedy"])


def test_a_missing_record_is_not_trusted_while_gossip_is_blocked(site, attach):
    one, two = site.lab.hosts
    run(site, "host1: meshctl service create blue store --select app=new --port 80")
    try:
        run(site, BLOCK)
        new = attach(two, "blue", "--label", "app=new")
        wait_for("host2 fails", NOTICED_S, lambda: one.status()["cluster"]["failed"])
        for target in (new.v4, "store"):
            found = diagnosis(site, f"trace web {target}")
            assert "unless it is new on host2, which gossip does not reach" in found["verdict"], found
        advised(found, "if it is on ")
        assert "7947" in run(
            site, "host1: " + re.search("(meshctl ping .*?);", found["remedy"])[1], check=False
        )
    finally:
        run(site, lines(UNBLOCK, "host1: meshctl service rm store"), check=False)
    wait_for("traffic flows", NOTICED_S, lambda: site.flows(f"web {new.v4}"))
