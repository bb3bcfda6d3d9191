"""The advice that `meshctl status` prints for a WireGuard tunnel that is down is followed, and traffic flows."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from meshctl.errors import Failed
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from meshd.core.plan.tunnel import SILENT_S
from tests.lab import nat, wireguard
from tests.lab.labtools import Attached

pytestmark = [pytest.mark.long, pytest.mark.remedy("tunnel-down")]

NOTICED_S = 90  # the tunnel is checked every 30 seconds
IN_GUEST = os.environ.get("MESHD_PLATFORM") in ("6.1", "6.12")


@pytest.fixture
def lab(tmp_path):
    made = Lab.up(2, tmp_path / "lab")
    yield made
    made.down()


def encrypted_pair(lab):
    lab.hosts[0].json("network", "create", "blue", "--encrypted")
    pair = []
    for host in lab.hosts:
        host.wait_network("blue")
        ns = lab.container(f"on-{host.name}")
        pair.append(Attached(host, ns, host.json("attach", "blue", "--netns", f"/run/netns/{ns}")))
    return pair


def flows(pair):
    return ping(pair[0].ns, pair[1].v4).received > 0


def alarms(host):
    return [line for line in host.status()["health"] if line.startswith("encrypted networks")]


def advice(host, pattern, seconds=NOTICED_S):
    """Wait for an alarm, and return the group of ``pattern`` in the output of `meshctl status`."""
    wait_for("the alarm", seconds, lambda: alarms(host))
    printed = host.meshctl("status").stdout
    found = re.search(pattern, printed)
    assert found, printed
    return found[1]


def recovers(pair):
    wait_for("traffic flows", NOTICED_S, lambda: flows(pair))
    wait_for("the alarms end", NOTICED_S, lambda: not any(alarms(each.host) for each in pair))


def test_the_printed_command_enables_ipv6_for_the_tunnel(lab):
    host = lab.hosts[1]
    with wireguard.on_hosts(*lab.hosts):
        pair = encrypted_pair(lab)
        recovers(pair)
        host.run("sysctl", "-w", "net.ipv6.conf.all.disable_ipv6=1")
        command = advice(host, "the tunnel needs IPv6; .* run: (.*)")
        assert not flows(pair)
        assert not host.run("sh", "-c", command).returncode
        recovers(pair)


@pytest.mark.timeout(900)
def test_two_hosts_behind_nat_connect_once_the_printed_port_is_forwarded_to_one(lab):
    for host in lab.hosts:
        host.stop()
    router = nat.put_behind(lab, lab.hosts, nat.GOSSIP_ALONE)
    for host, peer in zip(lab.hosts, reversed(lab.hosts), strict=True):
        host.configure(
            gossip={"bind": nat.private(host), "advertise": nat.public(host), "seeds": [nat.public(peer)]}
        )
        host.start()
    host = lab.hosts[1]
    host.wait_alive(2)
    with wireguard.on_hosts(*lab.hosts):
        pair = encrypted_pair(lab)
        port = advice(
            host, r"do not reach host1: .* forward UDP (\d+) to this host, then flush", SILENT_S + NOTICED_S
        )
        assert not flows(pair)
        rule = f"add rule ip nat prerouting ip daddr {nat.public(host)} udp dport {port} dnat to {nat.private(host)}"
        subprocess.run(["ip", "netns", "exec", router, "nft", rule], check=True)
        flush = "import pyroute2; pyroute2.NFCTSocket().flush()"
        subprocess.run(["ip", "netns", "exec", router, sys.executable, "-c", flush], check=True)
        recovers(pair)


@pytest.mark.guest("wireguard")
@pytest.mark.skipif(not IN_GUEST, reason="unloads a module of the whole machine")
def test_the_printed_command_loads_a_wireguard_module_that_the_kernel_may_not_load_by_itself(lab):
    host, blacklist = lab.hosts[0], Path("/run/modprobe.d/wireguard.conf")
    pair = encrypted_pair(lab)
    recovers(pair)
    blacklist.parent.mkdir(exist_ok=True)
    blacklist.write_text("blacklist wireguard\n")
    try:
        subprocess.run(["modprobe", "-r", "wireguard"], check=True)
        command = advice(host, r"reach no other host: .*\((modprobe .*?)\)")
        assert not flows(pair)
        assert command in host.meshctl("network", "create", "red", "--encrypted").stderr
        assert not host.run("sh", "-c", command).returncode
        recovers(pair)
    finally:
        blacklist.unlink()


@pytest.mark.guest("wireguard")
def test_the_tunnel_works_unless_the_kernel_was_booted_with_the_argument_that_status_names(lab):
    """tests/platforms/suites.py runs this test in a guest with ipv6.disable=1, and in one without."""
    host, arguments = lab.hosts[0], Path("/proc/cmdline").read_text().split()
    if "ipv6.disable=1" not in arguments:
        recovers(encrypted_pair(lab))
        return
    with pytest.raises(Failed, match=r"hint: boot without ipv6\.disable=1"):
        encrypted_pair(lab)
    host.json("service", "create", "blue", "web", "--port", "80", "--publish", "8080:80")  # needs the tunnel
    assert advice(host, r"reach no other host: .*; boot without (\S+):") in arguments
    assert len(alarms(host)) == 1, "without IPv6 nothing can leak, so no barrier is lost"
