"""When `meshctl trace` or `ping` does not know the cause or what is meant, its advice leads to the answer."""

import re
import subprocess
from contextlib import contextmanager

import pytest

from meshctl.lab.host import wait_for
from meshd.core.plan.marks import JUDGED_IN
from meshd.features.monitor.frames import ETHER_TYPE
from tests.lab.advice.breakages import nft
from tests.lab.advice.site import Site, advised
from tests.lab.advice.tracecases import NOTICED_S, run

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def site(lab3):
    """A site with `shop` on host2, which is behind the service `store` and the published port 8080."""
    made = Site(lab3)
    for name in ("shop", "twin"):
        made.enter[name] = ["ip", "netns", "exec", lab3.container(name)]
        made.words[f"{name}_ns"] = made.enter[name][-1]
    run(made, "host2: meshctl attach blue --netns {shop_ns} --name shop --label app=shop --publish 8080:80")
    service = made.host.json("service", "create", "blue", "store", "--select", "app=shop", "--port", "80")
    made.words["store"] = service["ips"][0].partition("/")[0]
    with made.serving("shop", "", 80):
        yield made


@contextmanager
def taken_over(site, host, table, chains=""):
    """Replace one of meshd's tables with one that another program owns, which meshd cannot repair."""
    argv = site.lab.host(host).argv("nft", "-i")
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as owner:
        print(
            f"delete table {table}; table {table} {{ flags owner; {chains} }}", file=owner.stdin, flush=True
        )
        wait_for(
            "it is owned", NOTICED_S, lambda: "owner" in site.shell(host, f"nft list table {table}").stdout
        )
        yield


def flows(site, trace):
    wait_for("traffic flows", NOTICED_S, lambda: site.flows(trace))


def test_a_service_whose_table_is_missing_leads_to_that_table(site):
    trace = "web store --port 80"
    flows(site, trace)
    with taken_over(site, "host1", "inet meshd_services"):
        remedy = advised(site.trace(trace), ": meshctl doctor; meshctl diff")
        site.look(remedy, "host1", "meshctl doctor", "kernel +differs from the desired state")
        (finding,) = (each for each in site.host.get("doctor") if each["check"] == "kernel")
        for each in (remedy, advised(finding, "meshctl diff")):
            site.look(each, "host1", "meshctl diff", "missing .*table inet meshd_services")
    flows(site, trace)


def test_a_published_port_whose_table_is_missing_leads_to_that_table(site):
    trace = "web 192.0.2.2 --port 8080"
    flows(site, trace)
    with taken_over(site, "host2", "inet meshd"):
        remedy = advised(site.trace(trace), ": meshctl status; meshctl diff; nft list ruleset")
        site.look(remedy, "host2", "meshctl status", "kernel: 1 missing")
        site.look(remedy, "host2", "meshctl diff", "missing .*inet meshd")
        site.look(remedy, "host2", "nft list ruleset", r"table inet meshd .*\s+flags owner")
    flows(site, trace)


def test_a_name_server_whose_table_is_missing_leads_to_that_table(site):
    trace = "web db.blue.mesh.internal"
    with taken_over(site, "host1", "inet meshd_names"):
        wait_for("the alarm", NOTICED_S, lambda: "by name" in str(site.host.status()["health"]))
        remedy = advised(site.trace(trace), "meshctl doctor")
        site.look(remedy, "host1", "meshctl doctor", "names .*the firewall was not changed")
    wait_for("the name resolves", NOTICED_S, lambda: site.trace(trace)["ok"])


def test_a_policy_that_is_not_enforced_leads_to_the_host_that_lacks_its_table(site):
    try:
        run(site, "host1: meshctl policy isolate blue --select db")
        wait_for("db is isolated", NOTICED_S, lambda: not site.flows("web db"))
        # Without this mark, the barrier would keep db closed.
        judged = f"chain c {{ type filter hook forward priority 0; meta mark set {JUDGED_IN}; }};"
        with taken_over(site, "host2", "bridge meshd_policy", judged):
            found = site.trace("web db")
            assert found["verdict"].startswith("db answers although the policy denies")
            site.look(advised(found, "meshctl doctor --all"), "host1", ".*", "host2 .*kernel +differs")
        wait_for("db is isolated again", NOTICED_S, lambda: not site.flows("web db"))
    finally:
        run(site, "host1: meshctl policy rm $(meshctl policy ls -q)")
    flows(site, "web db")


def test_a_foreign_rule_in_meshds_table_leads_to_that_table(site):
    chain = "chain c { type filter hook forward priority 0; ip protocol icmp drop; };"
    with taken_over(site, "host1", "bridge meshd", chain):
        (step,) = (each for each in site.trace("web near")["steps"] if each["step"] == "firewall")
        assert "the cause is unknown ('ip protocol icmp drop'" in step["detail"]
        remedy = advised(step, "check whether another program changes meshd's rules")
        site.look(remedy, "host1", "meshctl doctor", "kernel +differs from the desired state")
    flows(site, "web near")


def test_an_outage_that_only_the_monitor_has_seen_is_explained_by_a_later_ping(site):
    def reported():
        return "no container traffic passes" in site.host.meshctl("status").stdout

    tunnel = "ip saddr 192.0.2.1 ip daddr 192.0.2.2 udp dport 4789"
    # The inner frame's EtherType, which only the monitor's probes have.
    with site.broken(nft("lan", "bridge", "forward", f"{tunnel} @th,224,16 0x{ETHER_TYPE.hex()} drop", "")):
        wait_for("status reports it", 2 * NOTICED_S, reported)
        (step,) = (each for each in site.trace("ping host2")["steps"] if each["step"] == "monitor")
        remedy = advised(step, "if meshctl status still says so in a minute")
        site.run(f"lan: nft add rule bridge site c {tunnel} drop", check=True)
        assert reported()
        site.look(remedy, "host1", "meshctl ping.*", "wrong: .*UDP 4789")
    flows(site, "web db")
    wait_for("the warning ends", 2 * NOTICED_S, lambda: not reported())


# --- arguments that name nothing, or too much ---------------------------------------------------------------


def refusal(site, command):
    """Return the hint of a command that fails, in the form of a verdict."""
    done = site.host.meshctl(*command.format(**site.words).split())
    error, hint = re.fullmatch("error: (.*)\nhint: (.*)\n", done.stderr).groups()
    return {"verdict": error, "remedy": hint}


def test_unknown_names_lead_to_the_lists_of_names(site):
    remedy = advised(refusal(site, "ping hots2"), "meshctl members and meshctl endpoint ls list them")
    site.look(remedy, "host1", "meshctl members", "host2")
    for command in ("trace wbe db", "trace web bd"):
        remedy = advised(refusal(site, command), "meshctl endpoint ls lists them")
        site.look(remedy, "host1", "meshctl endpoint ls", "(?s)(?=.*web).*db")
    assert "or give an address" in remedy
    assert site.trace("web {db}")["ok"]


@pytest.mark.parametrize("target", ["host2", "db"])
def test_a_ping_of_the_own_host_works_with_another_target(site, target):
    advised(refusal(site, "ping host1"), "name another host, or an endpoint")
    assert site.trace(f"ping {target}")["ok"]


def test_a_udp_port_is_traced_to_a_backend_instead_of_its_service(site):
    advised(refusal(site, "trace web store --port 90 --udp"), "trace one of its backends")
    with site.serving("shop", "udp", 90):
        assert site.trace("web shop --port 90 --udp")["verdict"].startswith("datagrams from web reach shop")


def test_one_of_two_endpoints_with_one_name_is_traced_by_its_id(site):
    try:
        run(site, "host2: meshctl attach blue --netns {twin_ns} --name db")
        wait_for("host1 knows both", NOTICED_S, lambda: site.host.meshctl("ping", "db").stderr)
        found = refusal(site, "trace db web")
        advised(found, "give the id")
        first, second = re.findall(r"(\w+) on blue", found["verdict"])
        assert site.trace(f"{first} web")["ok"]
        assert site.trace(f"{second} web")["ok"]
    finally:
        run(site, "host2: meshctl detach blue --netns {twin_ns}")


def test_one_of_two_hosts_with_one_name_is_pinged_by_its_id(site):
    def rename(name):
        three.stop()
        three.configure(host={"name": name})
        three.start()

    three = site.lab.hosts[2]
    try:
        rename("host2")
        wait_for("host1 knows both", NOTICED_S, lambda: site.host.meshctl("ping", "host2").stderr)
        command = advised(refusal(site, "ping host2"), "give the id: meshctl members").partition(": ")[2]
        listed = site.shell("host1", command).stdout
        (row,) = (each for each in listed.splitlines() if three.address in each)
        assert site.trace(f"ping {re.search('[0-9a-f]{6,}', row)[0]}")["ok"], listed
    finally:
        rename("host3")
