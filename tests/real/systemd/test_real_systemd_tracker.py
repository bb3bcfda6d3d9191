"""A firewall reload on a booted host that tracks as many connections as it keeps, under the real unit."""

from contextlib import ExitStack, closing

import pytest

from meshd.features.policy.enforce.connections import UNFINISHED
from tests.real.rigs.booted import BootedLan, wait_for
from tests.real.rigs.bootedmesh import NETWORK, UNIT_S, VERSION, Container, ask, form, main_pid, wait_ready
from tests.support import sockets, tracked
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

ENTRIES = 260_000
MEMORY_MB = 250
BUSY_S = 240


@pytest.fixture
def host(packages):
    lan = BootedLan(2)
    try:
        form(lan, packages[VERSION])
        yield lan.hosts[0]
    finally:
        lan.remove()


def start_container(stack, host, name):
    """Return the container's namespace and address."""
    container = Container(host, name, "sleep", "2000")
    stack.callback(container.end)
    wait_for("its process", lambda: bool(host.sh(f"cat {container.pid_file}", check=False)), UNIT_S)
    return host.path(f"/proc/{host.sh(f'cat {container.pid_file}').strip()}/ns/net"), container.address


def peak_mb(host):
    """Return the daemon's peak memory plus its files in /run. With cgroup v1, a booted host cannot tell the unit's."""
    process_kb = host.sh(f"grep VmHWM /proc/{main_pid(host)}/status").split()[1]
    files_kb = host.sh("du -sk /run/meshd").split()[0]
    return (int(process_kb) + int(files_kb)) >> 10


def test_a_full_tracker_survives_reloads_and_a_killed_daemon_and_is_cleaned_up(host):
    with ExitStack() as stack:
        (web, address), (app, _), (other, _) = (
            start_container(stack, host, name) for name in ("web", "app", "other")
        )
        stack.enter_context(closing(sockets.Server(web, "web")))
        host.sh(f"meshctl policy allow {NETWORK} --from app --to web --port 8000")
        host.sh(f"meshctl policy isolate {NETWORK} --select web --ingress --egress")
        pooled = stack.enter_context(sockets.connect(app, address, 8000, seconds=BUSY_S))
        port = next(f"mh{each['id'][:8]}" for each in ask(host, "endpoint", "ls") if each["name"] == "web")

        def restart_with_entries(idle_s):
            host.sh("systemctl stop meshd")
            tracked.prefill(host.ns, "open_in4", port, ENTRIES, idle_s)
            host.sh("systemctl start meshd")
            wait_ready(host)

        def is_allowed_again():
            with promise("the policy holds during a repair"):
                assert sockets.ask(other, address, 8000, seconds=0.05)[0] != "web"
            return sockets.ask(app, address, 8000, seconds=0.2)[0] == "web"

        def is_restored():
            return is_allowed_again() and UNFINISHED not in tracked.entries(host.ns, ["totals"])

        def count():
            return sum(tracked.ports_of(each)[0] == 81 for each in tracked.entries(host.ns, ["open_in4"]))

        restart_with_entries(3600)
        wait_for("the clean-up", lambda: count() == 0, BUSY_S)
        assert peak_mb(host) < MEMORY_MB

        host.sh("systemctl stop meshd; rm /run/meshd/connections")
        restart_with_entries(0)
        wait_for("the copy", lambda: bool(host.sh("find /run/meshd -name connections -size +10M")), BUSY_S)
        pid = main_pid(host)
        host.sh("systemctl restart nftables")
        wait_for("an allowed call", is_allowed_again, UNIT_S)
        assert sockets.exchange(pooled)[0] == "web"
        wait_for("the entries", is_restored, BUSY_S)
        assert count() > 0.99 * ENTRIES  # a dump can miss entries while the set changes
        assert main_pid(host) == pid
        assert peak_mb(host) < MEMORY_MB

        host.sh("systemctl reload nftables")
        wait_for("an allowed call", is_allowed_again, UNIT_S)
        host.sh(f"kill -9 {pid}")
        wait_for("the next daemon to restore the entries", is_restored, BUSY_S)
        assert count() > 0.99 * ENTRIES
        assert sockets.exchange(pooled)[0] == "web"
