"""`meshctl trace` names the cause of each breakage at the first try, and traffic flows after its remedy."""

import json
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from ipaddress import ip_interface

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from tests.lab import wireguard
from tests.lab.commands.breakages import BREAKAGES

QUICK = ("route via nobody", "far port", "input", "exit node", "loss")
SERVER = """
import socket, sys
server = socket.create_server((sys.argv[1], int(sys.argv[2])))
print(flush=True)
while True: server.accept()[0].close()
"""


class Site:
    """The containers web and near on host1, and db on host2."""

    def __init__(self, lab):
        one, two, _ = lab.hosts
        self.lab, self.host = lab, one
        self.enter = {host.name: host.argv() for host in lab.hosts} | {
            "lan": ["ip", "netns", "exec", lab.lan]
        }
        network = one.json("network", "create", "blue", "--ipv6")
        two.wait_network("blue")
        self.words = {"vxlan": f"mv{network['id'][:8]}", "bridge": f"mo{network['id'][:8]}"}
        for name, host in (("web", one), ("near", one), ("db", two)):
            namespace = lab.container(name)
            self.enter[name] = ["ip", "netns", "exec", namespace]
            made = host.json("attach", "blue", "--netns", f"/run/netns/{namespace}", "--name", name)
            v4, v6 = sorted(map(ip_interface, made["ips"]), key=lambda each: each.version)
            self.words |= {
                name: v4.ip,
                f"{name}6": v6.ip,
                f"{name}_mac": made["mac"],
                f"{name}_port": f"mh{made['id'][:8]}",
            }
        self.words |= {
            "subnet": v4.network, "bits": v4.network.prefixlen, "gateway": v4.network[1], "nobody": v4.network[-2],
            "bits6": v6.network.prefixlen, "gateway6": v6.network[1],
            "host1_mac": json.loads(one.run("ip", "-j", "link", "show", "eth0").stdout)[0]["address"],
            "lan_mac": json.loads(wires.ip("-j", "-n", lab.lan, "link", "show", "br0"))[0]["address"],
        }  # fmt: skip

    def shell(self, where, line):
        return subprocess.run(
            [*self.enter[where], "sh", "-c", line], capture_output=True, text=True, check=False
        )

    def run(self, script, *, check):
        for line in script.format(**self.words).splitlines():
            done = self.shell(*line.split(": ", 1))
            assert not (check and done.returncode), f"{line}: {done.stderr}"

    def trace(self, arguments):
        done = self.host.meshctl("-o", "json", "trace", *arguments.format(**self.words).split())
        assert not done.stderr
        return json.loads(done.stdout)

    def flows(self, arguments):
        """Test a path without meshctl: five full-size pings, or a connection."""
        source, target, *port = arguments.format(**self.words).split()
        address = self.words.get(target, target)
        if port:
            test = f"{sys.executable} -Sc \"import socket; socket.create_connection(('{address}', {port[1]}), 1)\""
        else:
            test = f"ping -q -M do -s 1400 -c 5 -i 0.01 -W 1 {address} | grep ' 5 received'"
        return not self.shell(source, test).returncode

    @contextmanager
    def serving(self, name, address, port):
        command = [*self.enter[name], sys.executable, "-Sc", SERVER, address, str(port)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
            try:
                assert server.stdout.readline()
                yield
            finally:
                server.kill()


@pytest.fixture(scope="module")
def site(lab3):
    made = Site(lab3)
    with ExitStack() as servers:
        for name in ("near", "db"):
            servers.enter_context(made.serving(name, "", 80))
        yield made


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in QUICK else pytest.mark.long) for name in BREAKAGES]
)
def test_the_cause_is_named_and_traffic_flows_after_the_remedy(site, name):
    case = BREAKAGES[name]
    wait_for("the path works", 40, lambda: site.flows(case.trace))
    try:
        site.run(case.script, check=True)
        found = site.trace(case.trace)
        shown = "\n".join(
            f"{step['step']} {step['state']}: {step['detail']} {step['remedy']}" for step in found["steps"]
        )
        assert not found["ok"], shown
        assert re.search(case.verdict.format(**site.words), found["verdict"]), shown
        step = next(step for step in found["steps"] if step["state"] == "wrong")
        assert bool(step["command"]) == case.command, shown
        if case.command:
            assert found["remedy"].endswith(step["command"])
            done = site.shell(step["inside"] or step["host"], step["command"])
            assert not done.returncode, f"{step['command']}: {done.stderr}"
        else:
            site.run(case.undo, check=True)
        wait_for(f"traffic flows after: {found['remedy']}", 15, lambda: site.flows(case.trace))
    finally:
        site.run(case.undo, check=False)


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("far port", "db drops packets from web to db: 'tcp dport 80 drop'"),
        pytest.param("far ignores pings", "db ignores pings", marks=pytest.mark.long),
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
    assert site.trace(trace)["verdict"] == "nothing listens on port 81 of near"
    with site.serving("near", "127.0.0.1", 81):
        assert site.trace(trace)["verdict"].endswith("the service listens only on 127.0.0.1")
    with site.serving("near", str(site.words["near"]), 81):
        assert site.trace(trace)["ok"]


@pytest.mark.long
def test_faults_behind_another_hosts_published_port_are_named(site, attach):
    shop = attach(site.lab.hosts[1], "blue", "--name", "shop", "--publish", "8080:80")
    site.enter["shop"] = ["ip", "netns", "exec", shop.ns]
    trace = "web 192.0.2.2 --port 8080"
    with site.serving("shop", "", 81):
        assert "port 8080 to port 80 of shop, but nothing listens on port 80" in site.trace(trace)["verdict"]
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
