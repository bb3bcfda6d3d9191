"""The commands that `status` and `doctor` print are executed as printed, and the problem ends."""

import json
import os
import re
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from tests.lab import wireguard
from tests.lab.advice.breakages import nft
from tests.lab.advice.site import Site, advised
from tests.lab.labtools import reinstall
from tests.support.advice import NOTICED_S, findings, new_site, printed, recreate_as_advised, run, shown
from tests.support.sockets import Server, socket_in

pytestmark = pytest.mark.long

GATEWAY6 = wires.address(wires.GATEWAY_NUMBER, 6)
OUT, OUT6 = "web 192.0.2.254", f"web {GATEWAY6}"


class Case(NamedTuple):
    """A fault on host1. Scripts are shell lines for host1."""

    script: str
    undo: str
    says: str  # a regular expression for the finding
    cuts: str = ""  # the path that the fault breaks
    by_hand: str = ""  # the step that the finding describes in words, before its command
    shows: str = ""  # if set, the command only inspects, and its output matches this regular expression


SEEDS = "sed -i '/^seeds/d; /^.gossip.$/a seeds = [{}]' {{config}}"
CASES = {
    "forwarding": Case("sysctl -w net.ipv4.ip_forward=0", "sysctl -w net.ipv4.ip_forward=1", "IPv4 is not forwarded", OUT),
    "ipv6 forwarding": Case(
        "sysctl -w net.ipv6.conf.all.forwarding=0", "sysctl -w net.ipv6.conf.all.forwarding=1", "IPv6 is not forwarded", OUT6
    ),
    "router advertisements": Case(
        "sysctl -w net.ipv6.conf.eth0.accept_ra=1; ip address add fd77::1/64 dev eth0 valid_lft 900 preferred_lft 900",
        "ip address del fd77::1/64 dev eth0", "eth0 ignores router advertisements",
    ),
    "exposed keys": Case("chmod 644 {state}/identity /etc/meshd/keyring", "", "other users can open .*keyring.*identity"),
    "legacy firewall": Case("iptables-legacy -P FORWARD DROP", "iptables-legacy -P FORWARD ACCEPT", "iptables-legacy filter FORWARD", OUT),
    "unconfirmed port": Case(
        "ip link add card up type veth; meshctl bridge create br9; meshctl bridge port add br9 card --confirm-within 10m",
        "meshctl bridge port rm br9 card; meshctl bridge rm br9; ip link del card", "card will be removed from bridge br9",
    ),
    "seed's name": Case(
        SEEDS.format('"gone.invalid"') + "; echo nameserver 127.0.0.1 >/etc/resolv.conf; meshctl reload", "",
        "cannot resolve the names of these seeds", by_hand=SEEDS.format('"192.0.2.2"'),
    ),
    "link down": Case(
        "ip link set eth0 down",
        f"ip link set eth0 up; ip address replace {wires.address(1, 6)}/64 dev eth0 nodad; "
        f"ip route replace default via 192.0.2.254; ip route replace default via {GATEWAY6}",
        "eth0 is down", "web db",
    ),
    "qdisc": Case(
        "tc qdisc add dev eth0 root tbf rate 10mbit burst 30000 limit 300000", "tc qdisc del dev eth0 root",
        "the tc qdisc tbf on eth0 may limit", shows="rate 10Mbit",
    ),
    "blocked tunnel": Case(
        "iptables-nft -A OUTPUT -p udp --dport 4789 -j DROP", "iptables-nft -F OUTPUT", "no container traffic passes", "web db",
        shows="host1 drops .*4789",
    ),
    "no backends": Case(
        "meshctl service create blue near --port 81 --check tcp", "meshctl service rm near", "near has no ready backend",
        shows="near .*unhealthy.*health check",
    ),
}  # fmt: skip


@pytest.fixture(scope="module")
def site(lab3):
    return Site(lab3)


@pytest.fixture
def own_site(tmp_path):
    """A site for a test that removes hosts or networks."""
    with new_site(tmp_path, 3) as made:
        yield made


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("forwarding", marks=pytest.mark.remedy("not-forwarding")),
        pytest.param("ipv6 forwarding", marks=pytest.mark.remedy("not-forwarding")),
        pytest.param("router advertisements", marks=pytest.mark.remedy("router-advertisements")),
        pytest.param("exposed keys", marks=pytest.mark.remedy("exposed-secrets")),
        pytest.param("legacy firewall", marks=pytest.mark.remedy("forward-chain")),
        pytest.param("unconfirmed port", marks=pytest.mark.remedy("bridge-unconfirmed")),
        pytest.param("seed's name", marks=pytest.mark.remedy("seeds")),
        pytest.param("link down", marks=pytest.mark.remedy("underlay")),
        pytest.param("blocked tunnel", marks=pytest.mark.remedy("broken-path")),
        pytest.param("no backends", marks=pytest.mark.remedy("no-backends")),
        "qdisc",
    ],
)
def test_the_printed_command_ends_the_problem_or_shows_its_cause(site, name):
    case, host = CASES[name], site.host
    words = {"state": host.dir / "state", "config": host.dir / "etc" / "meshd.toml"}
    wait_for("the path works", NOTICED_S, lambda: site.flows(case.cuts or "web db"))
    assert not findings(host, case.says)
    try:
        run(host, case.script.format(**words))
        assert not (case.cuts and site.flows(case.cuts))
        wait_for("doctor reports it", NOTICED_S, lambda: findings(host, case.says))
        remedy = findings(host, case.says)[0]["remedy"]
        if case.shows:
            assert re.search(case.shows, shown(host, remedy)), remedy
            run(host, case.undo)
        else:
            run(host, case.by_hand.format(**words))
            run(host, remedy)
        wait_for(f"the finding ends after {remedy}", NOTICED_S, lambda: not findings(host, case.says))
        wait_for("traffic flows", NOTICED_S, lambda: site.flows(case.cuts or "web db"))
    finally:
        host.run("sh", "-c", case.undo)


@pytest.mark.remedy("lost-backends")
def test_the_printed_command_names_the_backend_that_a_service_has_lost(site, attach):
    host, says = site.host, "1 of 2 backends of service blue/shop is down"
    well, sick = (attach(each, "blue", "--label", "app=shop") for each in site.lab.hosts[:2])
    run(host, "meshctl service create blue shop --select app=shop --port 8000 --check tcp")
    try:
        with closing(Server(well.ns, well.name)):
            wait_for("doctor reports it", NOTICED_S, lambda: findings(host, says))
            output = shown(host, findings(host, says)[0]["remedy"])
            assert re.search(f"{sick.name} .*unhealthy.*health check", output), output
            with closing(Server(sick.ns, sick.name)):
                wait_for("the finding ends", NOTICED_S, lambda: not findings(host, "blue/shop"))
    finally:
        run(host, "meshctl service rm shop")


def test_doctor_finds_a_change_that_sends_no_event_at_the_first_try(site):
    host = site.lab.hosts[1]
    host.wait_in_sync()
    try:
        run(host, "iptables-legacy -P FORWARD DROP")
        found = [each for each in host.get("doctor") if each["check"] in ("kernel", "other firewalls")]
        assert "ok" not in {each["state"] for each in found if each["check"] == "kernel"}, found
        assert any(each["remedy"].startswith("iptables-legacy -I FORWARD") for each in found), found
    finally:
        run(host, "iptables-legacy -P FORWARD ACCEPT")


def test_a_blocked_gossip_port_is_told_from_a_host_that_is_off(site, attach):
    one, two, _ = site.lab.hosts
    rules = (
        f"ip {end} 192.0.2.2 meta l4proto {{{{ tcp, udp }}}} th dport 7947 drop" for end in ("saddr", "daddr")
    )
    case = nft("lan", "bridge", "forward", "; ".join(rules), "")
    blocked = "host2 runs, but TCP port 7947 does not answer: either it is blocked between host1 and host2"
    wait_for("the path works", NOTICED_S, lambda: site.flows("web db"))
    try:
        site.run(case.script, check=True)
        new = attach(two, "blue")
        assert "7947" in shown(one, printed(one, "failed: host2: to find the cause, run: (.*?);"))
        found = site.trace("web db")
        assert found["ok"]
        assert any(step["detail"].startswith(blocked) for step in found["steps"]), found
        assert found["remedy"].startswith("open UDP and TCP port 7947")
        hint = one.meshctl("trace", "web", new.name).stderr
        advised({"remedy": hint}, "are not known here, because gossip does not reach that host")
        command = re.search("New endpoints on host2 .*: (meshctl .*)", hint)[1]
        assert "7947" in json.loads(one.run("sh", "-c", f"{command} --json").stdout)["verdict"]
    finally:
        site.run(case.undo, check=False)
    wait_for("the new endpoint is reached", NOTICED_S, lambda: site.flows(f"web {new.v4}"))


@pytest.fixture(scope="module")
def tunnels(lab2):
    with wireguard.on_hosts(*lab2.hosts):
        yield


@pytest.mark.remedy("tunnel-down")
def test_encrypted_traffic_flows_once_the_printed_setting_has_a_free_port(lab2, tunnels, new_network, attach):
    one, two = lab2.hosts
    taken, free = 17950, 17951

    def restart_with(table, key, value):  # a lab's hosts have no systemd
        two.stop()
        two.configure(**{table: {key: value}})
        two.start()

    def flows():
        return ping(here.ns, there.v4).received > 0

    with socket_in(two.ns, two.address, "udp") as other_program:
        network = new_network("--encrypted")
        here, there = attach(one, network), attach(two, network)
        wait_for("the path works", NOTICED_S, flows)
        other_program.bind(("", taken))
        restart_with("wireguard", "port", taken)
        setting = printed(two, r"is using the UDP port: set another (.*), then systemctl restart meshd")
        assert not flows()
        restart_with(*re.fullmatch(r"\[(\w+)\] (\w+)", setting).groups(), free)
        wait_for("traffic flows", NOTICED_S, flows)
        wait_for(
            "the alarm ends", NOTICED_S, lambda: "encrypted networks" not in two.meshctl("status").stdout
        )


@pytest.mark.remedy("mtu-mismatch")
def test_a_network_with_the_printed_mtu_carries_full_size_packets(own_site):
    site, (one, two, _) = own_site, own_site.lab.hosts
    limits = "ip length > 1400 drop; ip daddr 192.0.2.2 ip length > 1380 drop"
    site.run(nft("lan", "bridge", "forward", limits, "").script, check=True)
    run(one, "meshctl reload")  # measures the paths again
    advice = printed(one, r"to host2 carries 1380 .* (recreate the network: .*)")
    printed(two, f"to host1 carries 1400 .* {re.escape(advice)}")
    assert advice in shown(two, "meshctl ping host1")
    assert not site.flows("web db")
    ends = {"web": one, "near": one, "db": two}
    mtu = recreate_as_advised(one, advice)["mtu"]
    made = {
        name: host.json("attach", "blue", "--netns", f"/run/netns/{site.enter[name][-1]}")
        for name, host in ends.items()
    }
    probe = f"ping -M do -s {mtu - 28} -c 1 -W 1 {made['db']['ips'][0].partition('/')[0]}"
    wait_for("traffic flows", NOTICED_S, lambda: not site.shell("web", probe).returncode)
    wait_for("the warning ends", NOTICED_S, lambda: "carries" not in one.meshctl("status").stdout)


def takes_dbs_address(site, host):
    """Wait until a new container on ``host`` has the address of db, whose host is gone, and answers web."""
    namespace = f"/run/netns/{site.lab.container('heir')}"
    attach = ("attach", "blue", "--netns", namespace, "--ip", str(site.words["db"]))
    wait_for("the address is free", NOTICED_S, lambda: not host.meshctl(*attach).returncode)
    wait_for("traffic flows", NOTICED_S, lambda: site.flows("web db"))
    wait_for("all is well", NOTICED_S, lambda: site.host.meshctl("status").stdout.startswith("all is well"))


def switch_off(site, host):
    host.kill()
    site.run("db: ip link set eth0 down", check=True)


@pytest.mark.remedy("takeover-waits")
def test_forgetting_a_failed_host_and_then_one_that_the_takeover_waits_for_frees_the_addresses(own_site):
    one, two, three = own_site.lab.hosts
    switch_off(own_site, two)
    forget = printed(one, "failed: host2: .* permanently off: (.*)")
    three.kill()
    printed(one, "(failed: host2, host3)")
    run(one, forget)
    run(one, printed(one, "its addresses waits for host3; .* permanently off: (.*)"))
    takes_dbs_address(own_site, one)


@pytest.mark.remedy("takeover-waits")
def test_starting_the_host_that_the_takeover_waits_for_frees_the_addresses(own_site):
    one, two, three = own_site.lab.hosts
    switch_off(own_site, two)
    three.kill()
    run(one, printed(one, "failed: host2, host3: .* permanently off: (.*)").replace("HOST", "host2"))
    own_site.lab.host(printed(one, r"its addresses waits for host3; start (\w+);")).start()
    takes_dbs_address(own_site, one)


@pytest.mark.remedy("replaced-hosts")
def test_forgetting_a_host_that_another_machine_has_replaced_frees_the_addresses(own_site):
    two = own_site.lab.hosts[1]
    switch_off(own_site, two)
    two.run("ip", "link", "del", own_site.words["db_port"])
    reinstall(two)
    two.configure(host={"name": "spare"})
    two.start()
    run(two, printed(two, "has replaced host2, .* runs elsewhere: (.*)"))
    takes_dbs_address(own_site, two)


def test_a_cluster_without_an_operator_key_gets_one(tmp_path):
    lab = Lab.up(1, tmp_path / "lab", bare=True)
    try:
        (host,) = lab.hosts
        host.json("init", "--name", host.name, "--bind", host.address, "--config-dir", str(host.dir / "etc"))
        host.configure(gossip={"keyring": "/etc/meshd/keyring"})
        run(host, "sed -i /^operator/d /etc/meshd/cluster.toml")
        host.start()
        (found,) = findings(host, "no host can be expelled")
        run(host, found["remedy"])
        assert not findings(host, "no host can be expelled")
    finally:
        lab.down()


@pytest.mark.remedy("neighbours")
@pytest.mark.guest
@pytest.mark.skipif(
    os.environ.get("MESHD_PLATFORM") not in ("6.1", "6.12"),
    reason="these remedies apply to the whole machine",
)
def test_the_remedies_for_a_full_neighbour_table_and_for_missing_br_netfilter(tmp_path):
    limit = Path("/proc/sys/net/ipv4/neigh/default/gc_thresh3")
    before, had_module = limit.read_text(), Path("/sys/module/br_netfilter").exists()
    lab = Lab.up(1, tmp_path / "lab")
    (host,) = lab.hosts

    def on_the_machine(line):  # a lab's hosts share the kernel, whose limits only the first namespace can set
        assert not os.system(line)  # noqa: S605

    def reaches_gateway():
        return not host.run("sh", "-c", "ip neigh flush all; ping -c 1 -W 1 192.0.2.254").returncode

    def warnings():
        return [line for line in host.status()["health"] if "neighbour" in line]

    try:
        limit.write_text("0")
        wait_for("status reports it", 150, lambda: not reaches_gateway() and "overflowed" in str(warnings()))
        on_the_machine(warnings()[0].rpartition(": ")[2])
        assert reaches_gateway()
        wait_for("the warning ends", NOTICED_S, lambda: not warnings())
        if not had_module:
            host.json("network", "create", "pods", "--kubernetes")
            (found,) = findings(host, "br_netfilter is not loaded")
            on_the_machine(found["remedy"])
            wait_for("the finding ends", NOTICED_S, lambda: not findings(host, "br_netfilter is not loaded"))
    finally:
        limit.write_text(before)
        lab.down()
        if not had_module:
            on_the_machine("modprobe -r br_netfilter")
