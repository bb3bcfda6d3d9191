"""`meshctl trace` diagnoses a published port for a client outside the cluster: the lab's LAN, 192.0.2.254."""

import json
import re
import subprocess

import pytest

from meshctl.lab.host import wait_for
from tests.lab.advice.breakages import Breakage, nft
from tests.lab.advice.site import Site, advised
from tests.lab.advice.tracecases import NOTICED_S, run

pytestmark = pytest.mark.long

CLIENT = "192.0.2.254"
TRACE = f"meshctl trace {CLIENT} 192.0.2.2 --port 8080"
CONNECTION = "lan 192.0.2.2 --port 8080"
ONLY_HOSTS = nft("host2", "inet", "forward", 'iifname "eth0" ip saddr != 192.0.2.0/28 drop', "")


@pytest.fixture(scope="module")
def site(lab2):
    """A site with `shop` on host2, behind the published port 8080."""
    made = Site(lab2)
    made.enter["shop"] = ["ip", "netns", "exec", lab2.container("shop")]
    run(made, f"host2: meshctl attach blue --netns {made.enter['shop'][-1]} --name shop --publish 8080:80")
    wait_for("host1 knows shop", NOTICED_S, lambda: "shop" in made.host.meshctl("endpoint", "ls").stdout)
    with made.serving("shop", "", 80):
        yield made


def watched(site, command=TRACE, on="host1"):
    """Run a trace, connect once when it says so, and return its verdict and whether the connection opened."""
    host = site.lab.host(on)
    argv = host.argv("sh", "-c", command.replace("meshctl", "meshctl -o json"))
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(argv, env=host.environment(), text=True, **pipes) as running:
        assert running.stderr.readline().startswith(f"note: connect from {CLIENT} to 192.0.2.2 port ")
        connected = site.flows(f"lan 192.0.2.2 --port {command.split()[-1]}")
        found = json.loads(running.stdout.read())
    assert found["ok"] == connected == (running.returncode == 0), found
    return found


def repair(site, found):
    step = found["steps"][-1]
    assert step["command"], found
    assert not site.shell(step["host"], step["command"]).returncode
    wait_for("the client connects", NOTICED_S, lambda: site.flows(CONNECTION))


def test_a_trace_that_works_for_a_container_leads_to_the_rule_that_drops_another_client(site):
    with site.broken(ONLY_HOSTS):
        found = site.trace("web 192.0.2.2 --port 8080")
        assert found["verdict"].endswith("address 192.0.2.1; clients with other addresses were not tested")
        remedy = advised(found, "to test a client outside the cluster").replace("CLIENT_IP", CLIENT)
        found = watched(site, remedy.partition(": ")[2])
        assert re.match(f"host2 drops connections from {CLIENT} .*saddr != 192.0.2.0/28", found["verdict"])
        assert CLIENT in found["steps"][-1]["command"], "other clients stay locked out"
        repair(site, found)


def test_an_iptables_rule_is_named_on_the_publishing_host_itself(site):
    rule = "host2: iptables -I FORWARD -i eth0 ! -s 192.0.2.0/28 -j DROP"
    with site.broken(Breakage(rule, "host2: iptables -F FORWARD", "")):
        found = watched(site, on="host2")
        assert "in chain FORWARD" in found["verdict"]
        repair(site, found)


@pytest.mark.parametrize("rp_filter", [0, 1])
def test_a_vpn_that_captures_the_answers_is_named(site, rp_filter):
    script = f"""host2: ip link add vpn up type veth peer name vpn-far && ip link set vpn-far up
host2: ip route add default dev vpn table 7 && ip rule add pref 70 to {CLIENT} lookup 7
host2: sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth0.rp_filter={rp_filter}"""
    undo = """host2: ip link del vpn; ip rule del pref 70; ip rule del pref 69
host2: sysctl -w net.ipv4.conf.eth0.rp_filter=0"""
    assert site.flows(CONNECTION)  # a strict filter would also keep host2 from answering the client's ARP
    with site.broken(Breakage(script, undo, "")):
        found = watched(site)
        assert re.match(f"host2 routes packets for {CLIENT} out of vpn .*ip rule 70", found["verdict"])
        repair(site, found)


def test_no_cause_is_named_for_packets_that_do_not_arrive(site):
    with site.broken(nft("lan", "inet", "output", "tcp dport 8080 drop", "")):
        found = watched(site)
        assert found["verdict"].startswith(f"no connection attempt from {CLIENT} to port 8080 reached host2")
        assert found["steps"][-2]["detail"] == f"the route back to {CLIENT} leads by eth0"
        advised(found, "check the firewalls and NAT in front of the host")
    assert site.flows(CONNECTION)


def test_answers_that_are_lost_beyond_the_host_are_no_success(site):
    with site.broken(nft("lan", "inet", "input", "tcp sport 8080 drop", "")):
        found = watched(site)
        assert "the cause is unknown: the answers leave host2 by eth0" in found["verdict"]
        advised(found, "check the route back to the client, and the firewalls")
    assert site.flows(CONNECTION)


def test_a_refusal_by_the_container_is_no_success(site):
    run(site, f"host2: meshctl attach blue --netns {site.lab.container('idle')} --name idle --publish 81:80")
    found = watched(site, TRACE.replace("8080", "81"), on="host2")
    assert found["verdict"].startswith("host2 forwards port 81 to port 80 of idle, but nothing listens")


def test_the_hints_lead_to_a_trace_that_sees_a_healthy_client_connect(site):
    def refusal(arguments):
        return {"remedy": site.host.meshctl("trace", CLIENT, *arguments.split()).stderr}

    advised(refusal("shop"), "trace to a host's cluster address with --port")
    advised(refusal("192.0.2.2"), "give a published TCP port with --port")
    with site.serving("host2", "", 90):
        advised(refusal("192.0.2.2 --port 90"), "trace from any container to the host's address")
        assert site.trace("web 192.0.2.2 --port 90")["ok"]
    assert watched(site)["verdict"] == f"{CLIENT} reaches 192.0.2.2 port 8080: it completed a handshake"


ONLY_HOST1 = nft("host2", "inet", "input", "tcp dport 8080-8082 ip saddr != 192.0.2.1 drop", "")
LEGACY = Breakage(
    "host2: iptables-legacy -I INPUT -p tcp --dport 8080 -j DROP", "host2: iptables-legacy -F", ""
)


@pytest.mark.parametrize(
    ("firewall", "named"),
    [(ONLY_HOST1, "saddr != 192.0.2.1 drop.* in chain"), (LEGACY, "rule . of chain INPUT")],
    ids=["nftables", "iptables-legacy"],
)
def test_the_input_rule_that_closes_a_published_port_is_named(site, firewall, named):
    with site.broken(firewall):
        wait_for("the port closes", NOTICED_S, lambda: not site.flows(CONNECTION))
        found = watched(site)
        assert re.match(f"host2 drops .*{named}", found["verdict"])
        assert CLIENT in found["steps"][-1]["command"], "other clients stay locked out"
        repair(site, found)
        assert watched(site)["ok"]


def test_a_fault_behind_an_accepting_firewall_is_named(site):
    run(
        site, f"host2: meshctl attach blue --netns {site.lab.container('mute')} --name mute --publish 8082:80"
    )
    with site.broken(ONLY_HOST1):
        wait_for("the port closes", NOTICED_S, lambda: not site.flows(CONNECTION))
        assert site.trace("web 192.0.2.2 --port 8080")["ok"]
        found = site.trace("web 192.0.2.2 --port 8082")
        assert found["verdict"].startswith("host2 forwards port 8082 to port 80 of mute, but ")
