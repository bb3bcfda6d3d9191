"""Other programs delete meshd's routing rules and routes, or put their own rules ahead of them.

The second host has every kind but those for narrow paths (test_lab_sizes.py), and its traffic needs them all.
"""

import re
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshd.core.plan.names import NAME_SERVERS
from meshd.core.plan.reserved_numbers import NAME_TABLE
from tests.lab import wireguard
from tests.lab.labtools import Attached, monitored
from tests.support.lab_services import PUBLISHED, Site, set_br_netfilter
from tests.support.sockets import answers, resolves
from tests.support.uplinks import sh

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

NOTICED_S = 75.0
NETWORKS = {
    "plain": (),
    "internal": ("--internal",),
    "hosted": ("--host-access",),
    "secret": ("--encrypted",),
}
STRICT = """nft 'table inet site { chain strict { type filter hook prerouting priority 10;
    meta l4proto ipv6-icmp accept; iifname "mo*" fib saddr . mark . iif oif missing drop; }; }'"""
# Each script runs once for each IP version, with $ip set to `ip -4` or `ip -6`.
FAULTS = {
    "rules": "$ip rule flush; $ip rule add pref 32766 lookup main",
    "tables": r"$ip rule | sed -nE 's/^53:.*lookup ([0-9]+).*/\1/p' | xargs -n1 $ip route flush table",
    "protocol": "$ip route flush table all proto 109",
    "subnets": "$ip route | grep -o 'dev mo[^ ]*' | xargs -L1 $ip route flush",
}
# The commands by which wg-quick sends all traffic into its tunnel.
FULL_TUNNEL = """$ip route add default dev vpn table 51820; $ip rule add not fwmark 51820 table 51820
$ip rule add table main suppress_prefixlength 0"""


class Scene(NamedTuple):
    host: Host
    flows: dict[str, Callable[[], bool]]

    def run(self, script):
        sh(self.host.ns, f"for ip in 'ip -4' 'ip -6'; do {script}; done")

    def entries(self):
        shown = self.host.run(
            "sh", "-c", "ip rule; ip -6 rule | sed 's/$/ v6/'; ip route show table all"
        ).stdout
        return sorted(
            each for each in shown.splitlines() if re.search(r"^[45]\d:|proto 109|/\d+ dev mo", each)
        )

    def repairs(self):
        return sum(each["kind"] == "kernel-repaired" for each in self.host.events())

    def works(self):
        for name, flow in self.flows.items():
            wait_for(name, NOTICED_S, flow)
        self.host.wait_in_sync()


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    with ExitStack() as stack:
        lab = Lab.up(2, tmp_path_factory.mktemp("routing") / "lab")
        stack.callback(lab.down)
        stack.enter_context(wireguard.on_hosts(*lab.hosts))
        (entry, host), spaces, flows = lab.hosts, [], {}

        def attach(on, network, *flags):
            spaces.append(ns := lab.container(f"c{len(spaces)}"))
            return Attached(on, ns, on.json("attach", network, "--netns", f"/run/netns/{ns}", *flags))

        site = Site(lab, attach, stack)
        set_br_netfilter(lab, False)
        sh(host.ns, STRICT)
        for name, flags in NETWORKS.items():
            entry.json("network", "create", name, "--ipv6", *flags)
            host.wait_network(name)
            backend, caller = site.backend(entry if name == "secret" else host, name), attach(host, name)
            service = site.create(name, published=PUBLISHED if name == "plain" else ())
            flows |= {f"{name} service {ip}": partial(answers, caller.ns, ip, 80) for ip in service["ips"]}
            if name == "internal":
                for subnet in host.get("networks", name)["subnets"]:  # the main table has no route to them
                    match = f"{'ip6' if ':' in subnet else 'ip'} saddr {subnet}"
                    sh(host.ns, f"nft insert rule inet site strict {match} accept")
                flows |= {f"DNS at {ip}": partial(resolves, caller.ns, ip) for ip in NAME_SERVERS}
            if name == "hosted":
                flows |= {f"host access to {ip}": partial(answers, host.ns, ip, 8000) for ip in backend.ips}
        for ip in (wires.address(1, version) for version in (4, 6)):
            flows[f"the published port at {ip}"] = partial(answers, lab.lan, ip, 8080)
        made = Scene(host, flows)
        made.works()
        yield made


@pytest.mark.parametrize("fault", FAULTS)
def test_flushed_rules_and_routes_are_repaired(scene, fault):
    before, repairs = scene.entries(), scene.repairs()
    scene.run(FAULTS[fault])
    wait_for("a repair", NOTICED_S, lambda: scene.repairs() > repairs and scene.entries() == before)
    scene.works()


def test_a_vpn_that_starts_later_captures_nothing(scene):
    before = scene.entries()
    sh(scene.host.ns, "ip link add vpn up type bridge")
    scene.run(FULL_TUNNEL)
    try:
        scene.works()
    finally:
        scene.run("$ip rule delete table 51820; $ip rule delete table main suppress_prefixlength 0")
        sh(scene.host.ns, "ip link delete vpn")
    wait_for("the former rules", NOTICED_S, lambda: scene.entries() == before)


def test_a_start_after_a_crash_deletes_only_what_is_not_in_use(scene):
    before = scene.entries()
    scene.host.kill()
    scene.run(f"$ip rule add pref 53 iif mo0badcafe lookup {NAME_TABLE}")
    with monitored(scene.host, "ip", "monitor", "rule", "route") as lines:
        scene.host.start()
        wait_for("the leftovers to go", NOTICED_S, lambda: scene.entries() == before)
        scene.works()
    assert ["mo0badcafe" in line for line in lines if "Deleted" in line] == [True, True], "\n".join(lines)


def test_a_host_that_leaves_keeps_no_rule_or_route(scene):
    scene.host.json("leave", "--yes")
    wait_for("the daemon to exit", NOTICED_S, lambda: not scene.host.alive)
    assert [each for each in scene.entries() if "lookup" in each or "proto 109" in each] == []
