"""`meshctl trace` names the cause of each breakage at the first try, and traffic flows after its remedy."""

import json
import re
import subprocess
from contextlib import ExitStack

import pytest

from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from tests.lab import dnssite, wireguard
from tests.lab.advice.breakages import BREAKAGES, FLUSH_CONNTRACK, REMEDIES, WARNINGS, iptables, nft, restored
from tests.lab.advice.site import Site, advised
from tests.lab.labtools import long_except
from tests.support.alerts import page

QUICK = ("input",)


@pytest.fixture(scope="module")
def site(lab3):
    made = Site(lab3)
    made.run(
        "lan: ip address add 203.0.113.9/32 dev lo\nlan: ip address add 192.0.2.50/32 dev br0", check=True
    )
    with ExitStack() as servers:
        for name in ("near", "db", "lan"):
            servers.enter_context(made.serving(name, "", 80))
        yield made


@pytest.mark.parametrize("name", long_except(BREAKAGES, *QUICK))
def test_the_cause_is_named_and_traffic_flows_after_the_remedy(site, name):
    case = BREAKAGES[name]
    wait_for("the path works", 40, lambda: site.flows(case.trace))
    with site.broken(case):
        found = site.trace(case.trace, case.on)
        shown = "\n".join(
            f"{step['step']} {step['state']}: {step['detail']} {step['remedy']}" for step in found["steps"]
        )
        assert not found["ok"], shown
        assert re.search(case.verdict.format(**site.words), found["verdict"]), shown
        step = next(step for step in found["steps"] if step["state"] == "wrong")
        assert bool(step["command"]) == case.command, shown
        assert case.advice in found["remedy"], shown
        for look in case.looks:
            site.look(found["remedy"], *look)
        if case.command:
            assert found["remedy"].endswith(step["command"])
            assert re.search(".*".join(REMEDIES.get(name, "").split()), step["command"])
            done = site.shell(step["inside"] or step["host"], step["command"])
            assert not done.returncode, f"{step['command']}: {done.stderr}"
        else:
            site.run(case.fix or case.undo, check=True)
        if "delete the entries that it left in conntrack" in found["remedy"]:
            site.run(f"{step['host']}: {FLUSH_CONNTRACK}", check=True)
        wait_for(f"traffic flows after: {found['remedy']}", 15, lambda: site.flows(case.trace))


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("far port", "db drops packets from web to db: 'tcp dport 80 drop'"),
        ("far ignores pings", "db ignores pings"),
    ],
)
def test_the_command_printed_for_the_other_host_names_the_cause(site, name, cause):
    case = BREAKAGES[name]
    try:
        site.run(case.script, check=True)
        arguments = site.trace(case.trace)["remedy"].partition("as root on host2: meshctl ")[2].split()
        found = json.loads(site.lab.hosts[1].meshctl("-o", "json", *arguments).stdout)
        assert found["verdict"].startswith(cause)
    finally:
        site.run(case.undo, check=False)
    assert site.lab.hosts[1].json(*arguments)["ok"]


@pytest.mark.long
def test_a_service_that_listens_only_on_localhost_is_told_from_one_that_is_not_running(site):
    trace = "web near --port 81"
    assert site.trace(trace)["verdict"] == "nothing listens on port 81 of near, which listens only on port 80"
    with site.serving("near", "127.0.0.1", 81):
        found = site.trace(trace)
        assert found["verdict"].endswith("the service listens only on 127.0.0.1")
        advised(found, "start the service in")
    with site.serving("near", str(site.words["near"]), 81):
        assert site.trace(trace)["ok"]


@pytest.mark.long
def test_faults_behind_another_hosts_published_port_are_named(site, attach):
    shop = attach(site.lab.hosts[1], "blue", "--name", "shop", "--publish", "8080:80")
    site.enter["shop"] = ["ip", "netns", "exec", shop.ns]
    trace = "web 192.0.2.2 --port 8080"
    with site.serving("shop", "", 81):
        assert (
            "to port 80 of shop, but connections to port 80 of shop are refused"
            in site.trace(trace)["verdict"]
        )
    assert "published on host2: 8080:80/tcp by shop" in site.trace("web 192.0.2.2 --port 8081")["verdict"]
    with site.serving("shop", "", 80):
        assert site.trace(trace)["ok"]
        for chain, rule, cause in (
            ("nat hook prerouting priority -110", "tcp dport 8080 dnat to 192.0.2.2:81", "rewrites or diverts"),
            ("filter hook forward priority 0", "tcp dport 80 drop", "drops"),
        ):  # fmt: skip
            try:
                site.shell("host2", f"nft 'table ip site {{ chain c {{ type {chain}; {rule}; }}; }}'")
                assert not site.flows(trace)
                found = site.trace(trace)
                assert found["verdict"].startswith(f"host2 {cause} connections from web"), found
                assert rule in found["verdict"]
                assert not site.shell("host2", found["steps"][-1]["command"]).returncode
                assert site.flows(trace)
            finally:
                site.shell("host2", "nft delete table ip site")


@pytest.fixture(scope="module")
def tunnels(lab3):
    with wireguard.on_hosts(*lab3.hosts[:2]):
        yield


@pytest.mark.long
def test_a_tunnel_that_lost_ipv6_is_named_and_works_after_the_remedy(lab3, tunnels, new_network, attach):
    one, two, _ = lab3.hosts
    network = new_network("--encrypted")
    here, there = attach(one, network), attach(two, network)
    wait_for("the path works", 60, lambda: not ping(here.ns, there.v4).lost)
    two.run("sysctl", "-w", "net.ipv6.conf.all.disable_ipv6=1")
    found = json.loads(one.meshctl("-o", "json", "trace", here.name, there.name).stdout)
    assert found["verdict"].startswith("host2's end of the encrypted tunnel (WireGuard) is down")
    assert found["remedy"].startswith("on host2")
    two.run("sh", "-c", found["remedy"].rpartition(": ")[2])
    wait_for("traffic flows", 60, lambda: not ping(here.ns, there.v4).lost)


@pytest.mark.long
def test_differing_vxlan_ports_are_named_and_traffic_flows_once_they_agree(site):
    two = site.lab.hosts[1]

    def restart(port):
        two.stop()
        two.configure(vxlan={"port": port})
        two.start()

    restart(8472)
    try:
        wait_for("the path breaks", 30, lambda: not site.flows("web db"))
        found = site.trace("web db")
        assert found["verdict"] == "host1 uses the VXLAN port 4789, and host2 uses 8472"
        advised(found, "set the same [vxlan] port on all hosts, and restart meshd")
    finally:
        restart(4789)
    wait_for("traffic flows", 30, lambda: site.flows("web db"))


@pytest.mark.long
def test_a_device_that_is_down_while_its_daemon_is_stopped_is_named_on_that_host(site):
    two, port = site.lab.hosts[1], site.words["db_port"]
    two.stop()
    try:
        two.run("ip", "link", "set", port, "down")
        found = site.trace("web db")
        assert re.search("either no daemon runs on host2.*the cause is unknown", found["verdict"])
        advised(found, "meshd then repairs its devices")
        assert f"{port} (the host's end of a container's veth pair) is down" in two.meshctl("doctor").stderr
    finally:
        two.start()
    wait_for("traffic flows", 30, lambda: site.flows("web db"))


@pytest.mark.long
def test_status_doctor_and_the_metric_report_a_broken_container_and_forwarding(site):
    two = site.lab.hosts[1]

    def reported():
        return [
            line for line in two.status()["health"] if re.match("db's interface|IPv4 is not forwarded", line)
        ]

    try:
        site.run("db: ip link set eth0 down\nhost2: sysctl -w net.ipv4.ip_forward=0", check=True)
        wait_for("status reports both", 60, lambda: len(reported()) == 2)
        assert "db's interface eth0 is down" in two.meshctl("doctor").stdout
        for kind in ("broken-endpoint", "not-forwarding"):
            assert f'meshd_alarm{{kind="{kind}"}} 1' in page(two)
    finally:
        site.run(restored("db") + "\nhost2: sysctl -w net.ipv4.ip_forward=1", check=False)
    wait_for("both warnings end", 60, lambda: not reported())


def warning(found):
    assert found["ok"], found
    (step,) = [step for step in found["steps"] if step["state"] == "warn"]
    return step


@pytest.mark.long
@pytest.mark.parametrize("name", WARNINGS)
def test_a_fault_beside_a_working_path_is_a_warning_and_ends_with_the_remedy(site, name):
    case = WARNINGS[name]
    try:
        site.run(case.script, check=True)
        step = warning(site.trace(case.trace))
        assert re.search(case.verdict.format(**site.words), step["detail"]), step
        assert case.advice in step["remedy"]
        for look in case.looks:
            site.look(step["remedy"], *look)
        if case.command:
            assert not site.shell(step["inside"] or step["host"], step["command"]).returncode
        else:
            site.run(case.undo, check=True)
        assert {step["state"] for step in site.trace(case.trace)["steps"]} == {"ok"}
    finally:
        site.run(case.undo, check=False)


@pytest.mark.long
def test_a_containers_resolver_and_hosts_file_are_checked(site, tmp_path):
    resolv_conf, hosts = tmp_path / "resolv.conf", tmp_path / "hosts"
    resolv_conf.write_text("nameserver 192.0.2.254\n")
    hosts.write_text("192.0.2.9 db\n")
    script = (
        f"mount --bind {resolv_conf} /etc/resolv.conf; mount --bind {hosts} /etc/hosts; echo; exec sleep 100"
    )
    command = [*site.enter["web"], "unshare", "--mount", "--propagation", "private", "sh", "-ec", script]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            step = warning(site.trace("web db"))
            assert step["detail"].startswith(
                "web cannot resolve db.blue.mesh.internal: its resolver 192.0.2.254"
            )
            resolv_conf.write_text(step["remedy"].split("`")[1])
            assert "/etc/hosts gives db the address 192.0.2.9" in warning(site.trace("web db"))["detail"]
            hosts.write_text("")
            assert site.trace("web db")["steps"][-1]["detail"] == f"web resolves db to {site.words['db']}"
            assert (
                str(site.words["db"])
                in site.host.run(
                    "nsenter", "-n", "-m", "-t", str(process.pid), "getent", "ahostsv4", "db"
                ).stdout
            )
        finally:
            process.kill()


@pytest.mark.long
def test_udp_is_followed_to_the_socket(site):
    trace = "web near --port 90 --udp"
    assert site.trace(trace)["verdict"] == "nothing listens on UDP port 90 of near"
    with site.serving("near", "udp", 90), site.serving("db", "udp", 90):
        for name in ("near", "db"):
            assert site.trace(trace.replace("near", name))["verdict"].startswith(
                f"datagrams from web reach {name}"
            )
        for where, family, hook, target in (
            ("near", "inet", "input", "near"),
            ("host2", "bridge", "forward", "db"),
        ):
            case = nft(where, family, hook, "udp dport 90 drop", "", trace.replace("near", target))
            try:
                site.run(case.script, check=True)
                found = site.trace(case.trace)
                assert found["verdict"].startswith(f"{where} drops packets from web to {target}"), found
                step = next(step for step in found["steps"] if step["command"])
                assert not site.shell(where, step["command"]).returncode
                assert site.trace(case.trace)["ok"]
            finally:
                site.run(case.undo, check=False)


@pytest.mark.long
def test_an_outside_name_is_resolved_and_a_failure_followed_to_the_hosts_resolver(site):
    trace, one = "web www.example", site.host
    with dnssite.site_on(site.lab):
        dnssite.use_resolv_conf(one, f"nameserver {dnssite.FIRST}\n", until=dnssite.FIRST)
        resolved = f"web resolves www.example to {dnssite.ANSWERS[dnssite.FIRST]}"
        assert site.trace(trace)["steps"][0]["detail"] == resolved
        assert "does not know the name" in site.trace("web code-3.example")["verdict"]
        case = iptables("host1", "iptables-nft", "filter", "OUTPUT -o eth0 -p udp --dport 53 -j DROP", "")
        try:
            site.run(case.script, check=True)
            found = site.trace(trace)
            assert found["verdict"].startswith("web cannot resolve www.example: host1 drops the queries"), (
                found
            )
            assert not site.shell("host1", found["steps"][0]["command"]).returncode
            assert site.trace(trace)["steps"][0]["detail"] == resolved
        finally:
            site.run(case.undo, check=False)
    assert f"to the resolver {dnssite.FIRST}, and no answer comes back" in site.trace(trace)["verdict"]


@pytest.mark.long
def test_meshds_report_of_an_unreachable_resolver_is_not_taken_for_the_fault(site, tmp_path):
    """The container uses its host's resolver, so meshd answers with an ICMP error when it cannot relay."""
    resolv_conf, trace = tmp_path / "resolv.conf", "web www.example"
    resolv_conf.write_text("nameserver 192.0.2.254\n")  # the gateway, on which no resolver listens
    dnssite.use_resolv_conf(site.host, resolv_conf.read_text(), until="192.0.2.254")
    script = f"mount --bind {resolv_conf} /etc/resolv.conf; echo; exec sleep 100"
    command = [*site.enter["web"], "unshare", "--mount", "--propagation", "private", "sh", "-ec", script]
    case = iptables("host1", "iptables-nft", "filter", "OUTPUT -o eth0 -p udp --dport 53 -j DROP", "")
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            assert "to the resolver 192.0.2.254, and no answer comes back" in site.trace(trace)["verdict"]
            site.run(case.script, check=True)
            assert "host1 drops the queries that meshd relays" in site.trace(trace)["verdict"]
        finally:
            site.run(case.undo, check=False)
            process.kill()


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "number"), [("host's overlapping subnet", 0), ("port state", 1), ("rp_filter", 0)]
)
def test_doctor_finds_a_fault_on_the_way_to_a_container_and_traffic_flows_after_its_remedy(
    site, name, number
):
    case, host = BREAKAGES[name], site.lab.hosts[number]

    def findings():
        return [each for each in host.get("doctor") if each["check"] in ("routes", "tc")]

    wait_for("the previous case's warning to end", 60, lambda: not findings())
    try:
        site.run(case.script, check=True)
        wait_for("doctor reports it", 60, findings)
        found = findings()[0]
        assert re.search(case.verdict.format(**site.words), found["detail"])
        assert not site.shell(host.name, found["remedy"]).returncode
        wait_for("traffic flows", 15, lambda: site.flows(case.trace))
    finally:
        site.run(case.undo, check=False)
