"""Every command that concerns all hosts, on a large cluster, and each daemon's costs compared with those among 12.

The large cluster has 30 daemons for each core, and at most 120. MESHD_HOSTS sets another size. The tests need an
otherwise idle machine, and 8 GB of memory for 120 daemons.
"""

import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from meshctl.client import Client
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshd.features.monitor.prober import NEW_AFTER_S
from meshd.features.monitor.schedule import NEW_PER_ROUND
from tests.lab import costs, forked

pytestmark = [pytest.mark.long, pytest.mark.alone, pytest.mark.timeout(1200)]

# All daemons do the work for a change at the same moment. With 60 on each core, the first isolation keeps them from
# answering probes, and takes more than the minute that a lab allows a command.
HOSTS_PER_CORE = 30
CORES = len(os.sched_getaffinity(0))
SMALL = 12
LARGE = int(os.environ.get("MESHD_HOSTS", min(120, HOSTS_PER_CORE * CORES)))
SPREAD_S = 120.0
SETTLE_S = (
    15.0  # the wait after the last attach, in addition to the time for the first test of each data path
)
NEIGHBOUR_LIMITS = {"gc_thresh1": 8192, "gc_thresh2": 32768, "gc_thresh3": 65536}


@contextmanager
def room_for_neighbours() -> Iterator[None]:
    """Raise the limits of the ARP table, which all namespaces share: each host has an entry for every other."""
    with ExitStack() as stack:
        for name, needed in NEIGHBOUR_LIMITS.items():
            path = Path("/proc/sys/net/ipv4/neigh/default", name)
            if int(before := path.read_text()) < needed:
                stack.callback(path.write_text, before)
                path.write_text(str(needed))
        yield


@contextmanager
def cluster(size: int, folder: Path) -> Iterator[Lab]:
    """Run a settled cluster in which hostN has the endpoint webN on the network blue."""

    def attach(host: Host) -> None:
        labels = ["app=web", *(["tier=few"] if host.number <= costs.FEW_BACKENDS else [])]
        name = f"web{host.number}"
        netns = f"/run/netns/{lab.container(name)}"
        host.wait_network("blue")
        host.json("attach", "blue", "--netns", netns, "--name", name, *(f"--label={each}" for each in labels))

    lab = Lab.up(size, folder)
    try:
        lab.hosts[0].json("network", "create", "blue", "--subnet", "10.64.0.0/16")
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(attach, lab.hosts))
        for host in lab.hosts:
            wait_for(
                "all endpoints are known", SPREAD_S, lambda host=host: len(host.get("endpoints")) == size
            )
        time.sleep(SETTLE_S + size / NEW_PER_ROUND * NEW_AFTER_S)
        yield lab
    finally:
        lab.down()


@pytest.fixture(scope="module", autouse=True)
def _machine() -> Iterator[None]:
    with room_for_neighbours(), forked.programs():  # forked daemons start sooner and share memory
        yield


@pytest.fixture(scope="module")
def small_costs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, float]:
    with cluster(SMALL, tmp_path_factory.mktemp("small") / "lab") as lab:
        return costs.measure(lab, "blue")


@pytest.fixture(scope="module")
def large(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with cluster(LARGE, tmp_path_factory.mktemp("large") / "lab") as lab:
        yield lab


def succeeds(host: Host, *command: str) -> str:
    """Run a command that must neither fail nor warn, and return its output."""
    done = host.meshctl(*command)
    assert (done.returncode, "warning" in done.stderr) == (0, False), done.stderr + done.stdout
    return done.stdout


def test_idle_traffic_hardly_grows_with_the_cluster(small_costs, large, capsys):
    large_costs = costs.measure(large, "blue")
    with capsys.disabled():
        print(f"\n{LARGE} daemons ran on {CORES} cores. MESHD_HOSTS sets another number.")
        print(f"{'cost per host':52} {SMALL:8} {LARGE:8} {'ratio':>6}")
        for what, small in small_costs.items():
            print(f"{what:52} {small:8.1f} {large_costs[what]:8.1f} {large_costs[what] / small:6.2f}")
    assert large_costs[costs.IDLE_WITHOUT_ARP] <= 1.5 * small_costs[costs.IDLE_WITHOUT_ARP]
    # The kernel sends ARP when it uses a neighbour entry that is older than about half a minute. In a large cluster,
    # that happens at both ends of every probe, and adds up to two thirds to the traffic.
    assert large_costs["idle traffic, bytes/s"] <= 2 * small_costs["idle traffic, bytes/s"]


def test_doctor_report_and_map_reach_every_host(large, tmp_path):
    first, names = large.hosts[0], {host.name for host in large.hosts}
    findings = first.json("doctor", "--all")  # fails if any check does
    assert {each["host"] for each in findings if (each["check"], each["state"]) == ("TCP", "ok")} == names
    report = Client(str(first.socket)).for_all_hosts().get("report", all=1)
    assert {name for name, files in report.items() if "status.json" in files} == names
    succeeds(first, "map", str(tmp_path / "map.html"))


def test_any_hosts_token_is_listed_and_revoked(large):
    first, issuers = large.hosts[0], large.hosts[1::10]
    for host in issuers:
        host.json("token", "--once")
    listed = first.get("tokens")
    tokens = [each for each in listed["tokens"] if each["kind"] == "once"]
    assert ({each["host"] for each in tokens}, listed["unanswered"]) == ({host.name for host in issuers}, [])
    succeeds(first, "token", "revoke", tokens[-1]["id"])


def test_every_host_confirms_services_policy_and_drains(large):
    first, last = large.hosts[0], large.hosts[-1]
    succeeds(first, "service", "create", "blue", "web", "--select=app=web", "--port=80", "--publish=8080:80")
    succeeds(first, "policy", "allow", "blue", "--from", "*", "--to", "app=web")
    succeeds(first, "policy", "isolate", "blue")
    succeeds(first, "policy", "denied")
    succeeds(first, "endpoint", "drain", f"web{last.number}", "--wait")
    succeeds(first, "service", "rm", "web")
    succeeds(first, "key", "rotate")


def test_every_host_learns_of_a_killed_one(large):
    *others, last = large.hosts
    last.kill()
    for host in others:
        host.wait_alive(len(others))
    assert others[0].get("tokens")["unanswered"] == [last.name]
