"""Hosts with many features in use have only the kernel resources that meshd/core/plan/inventory.py lists."""

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshd.core.plan import reserved_numbers
from meshd.core.plan.inventory import ResourceKind
from meshd.features.acceleration import loader
from tests.lab import podtools
from tests.support.acceleration import wait_fast
from tests.support.advice import NOTICED_S, findings, run
from tests.support.resources import in_use, unlisted

FIREWALL = """table inet strict {
    chain pre { type filter hook prerouting priority 0; meta nfproto ipv6 fib saddr . mark . iif oif missing drop; }
    chain out { type filter hook output priority 0; policy drop; ct state established accept; oifname != "mo*" accept; }
}"""
COLLISION = "mark bits|uses table|were not checked"


def test_a_busy_host_has_only_listed_resources_and_doctor_knows_them_from_others(lab2, new_network, attach):
    host, other = lab2.hosts
    wires.nft(host.ns, FIREWALL)
    host.configure(feeds={"prometheus": True})
    host.json("reload")
    if accelerates := not loader.missing_requirement():
        attach(host, fast := new_network())
        wait_fast(host)
        attach(host, fast)  # a bridge port gets a tc filter only if its network is already accelerated
    lab2.provide_wireguard(host, other)
    web, internal = new_network("--ipv6", "--host-access"), new_network("--ipv6", "--internal")
    attach(host, web, "--name=web", "--publish=8081:80")
    attach(host, internal, "--name=db")
    attach(host, new_network("--encrypted"))
    host.json("service", "create", web, "web", "--port=80", "--publish=8080:80", "--lan-address=192.0.2.50")
    host.json("service", "create", internal, "db", "--port=80")
    host.json("policy", "isolate", web, "--ingress", "--egress", "--reject")
    podtools.add_pod(lab2, host, new_network("--kubernetes", name="pods"), 1)
    host.json("policy", "isolate", "pods")
    expected = [
        (ResourceKind.ROUTING_TABLE, reserved_numbers.RETURN_TABLES),
        (ResourceKind.ROUTING_TABLE, reserved_numbers.ACCESS_TABLES),
        (ResourceKind.ROUTING_TABLE, [reserved_numbers.NAME_TABLE]),
        (ResourceKind.TC_PREFERENCE, [reserved_numbers.BARRIER_PREFERENCE]),
        (ResourceKind.METRIC, [reserved_numbers.FALLBACK_METRIC]),
    ]
    if accelerates:
        expected.append((ResourceKind.TC_PREFERENCE, [reserved_numbers.ACCELERATION_PREFERENCE]))

    def all_in_use():
        used = in_use(host.ns)
        return all(any(each is space and n in values for each, n in used) for space, values in expected)

    assert findings(host, COLLISION) == []
    wait_for("the features are in use", NOTICED_S, all_in_use)
    assert unlisted(in_use(host.ns)) == {(ResourceKind.NFT_TABLE, "strict")}
    assert unlisted(in_use(other.ns)) == set()

    assert "meshd: services" in run(host, "nft list table inet strict")
    wires.nft(host.ns, "add rule inet strict pre meta mark & 0x08000000 != 0 counter")
    (warning,) = findings(host, COLLISION)
    handle = warning["detail"].partition("handle ")[2].split()[0]
    assert f"# handle {handle}\n" in run(host, warning["remedy"])
    wires.nft(host.ns, f"replace rule inet strict pre handle {handle} meta mark & 1 != 0 counter")
    assert findings(host, COLLISION) == []
