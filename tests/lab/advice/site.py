"""Three containers on a lab's hosts, with the means to break, trace and test the paths between them."""

import json
import re
import subprocess
import sys
from contextlib import contextmanager
from ipaddress import ip_interface

from meshctl.lab import wires
from tests.lab.advice.breakages import FLUSH_CONNTRACK

NAT_RULE = re.compile(r"^(host\d): .*(-t|type) nat ", re.MULTILINE)
FORGET_TUNNEL_FLOWS = """
import errno, socket
from pyroute2 import Conntrack, NetlinkError
for family in (socket.AF_INET, socket.AF_INET6):  # an encrypted network's tunnel packets are IPv6
    table = Conntrack(nfgen_family=family)
    for flow in [each.tuple_orig for each in table.dump_entries() if each.tuple_orig.dport == 4789]:
        try:
            table.entry("del", tuple_orig=flow)
        except NetlinkError as error:
            assert error.code == errno.ENOENT  # it has just expired
"""

SERVER = """
import socket, sys
if sys.argv[1] == "udp":
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("", int(sys.argv[2])))
    print(flush=True)
    while True: server.recv(1)
server = socket.create_server((sys.argv[1], int(sys.argv[2])))
print(flush=True)
while True: server.accept()[0].close()
"""


def advised(found, words):
    """Check that a verdict's or step's remedy contains ``words``, and return the remedy."""
    assert words in found["remedy"], found
    return found["remedy"]


class Site:
    """The containers web and near on host1, and db on host2."""

    def __init__(self, lab):
        one, two, *_ = lab.hosts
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
                f"{name}_neighbour": type(v4.ip)(int(v4.ip) ^ 1),
                f"{name}_mac": made["mac"],
                f"{name}_port": f"mh{made['id'][:8]}",
            }
        self.words |= {
            "lan": lab.lan, "subnet": v4.network, "bits": v4.network.prefixlen, "gateway": v4.network[1], "nobody": v4.network[-2],
            "bits6": v6.network.prefixlen, "gateway6": v6.network[1],
            "host1_mac": json.loads(one.run("ip", "-j", "link", "show", "eth0").stdout)[0]["address"],
            "lan_mac": json.loads(wires.ip("-j", "-n", lab.lan, "link", "show", "br0"))[0]["address"],
        }  # fmt: skip

    def shell(self, where, line):
        env = next((host.environment() for host in self.lab.hosts if host.name == where), None)
        return subprocess.run(
            [*self.enter[where], "sh", "-c", line], env=env, capture_output=True, text=True, check=False
        )

    def look(self, remedy, where, command, shows):
        """Run the part of ``remedy`` that matches ``command``, and check that its output matches ``shows``."""
        printed = re.search(command, remedy)
        assert printed, remedy
        done = self.shell(where, printed[0])
        assert re.search(shows.format(**self.words), done.stdout), f"{printed[0]}: {done.stdout}{done.stderr}"

    @contextmanager
    def broken(self, case):
        """Apply a Breakage while the block runs."""
        if case.stopped:
            self.lab.host(case.stopped).stop()
        translating = {found[1] for found in NAT_RULE.finditer(case.script)}
        try:
            self.run(case.script, check=True)
            for host in translating:  # NAT rules miss the VXLAN source ports that are already in use
                self.lab.host(host).run(sys.executable, "-c", FORGET_TUNNEL_FLOWS).check_returncode()
            yield
        finally:
            self.run(case.undo, check=False)
            # A translation outlives its rule for as long as packets use it, and would break later cases.
            for host in translating:
                self.run(f"{host}: {FLUSH_CONNTRACK}", check=True)
            if case.stopped:
                self.lab.host(case.stopped).start()

    def run(self, script, *, check):
        for line in script.format(**self.words).splitlines():
            done = self.shell(*line.split(": ", 1))
            assert not (check and done.returncode), f"{line}: {done.stderr}"

    def trace(self, arguments, on="host1"):
        """Run `meshctl trace ARGUMENTS` or, if they begin with the word ping, `meshctl ARGUMENTS`."""
        words = arguments.format(**self.words).split()
        done = self.lab.host(on).meshctl("-o", "json", *["trace"] * (words[0] != "ping"), *words)
        assert not done.stderr
        return json.loads(done.stdout)

    def flows(self, arguments):
        """Test a path without meshctl: five full-size pings, or a connection. Between hosts, repeat the ping."""
        source, target, *port = arguments.format(**self.words).split()
        if source == "ping":
            return self.trace(arguments)["ok"]
        address = self.words.get(target, target)
        if port:
            test = f"{sys.executable} -Sc \"import socket; socket.create_connection(('{address}', {port[1]}), 1)\""
        else:
            test = f"ip route flush cache; ping -q -M do -s 1400 -c 5 -i 0.01 -W 1 {address} | grep ' 5 received'"
        return not self.shell(source, test).returncode

    @contextmanager
    def serving(self, name, address, port):
        command = [*self.enter[name], sys.executable, "-Sc", SERVER, address, str(port)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
            try:
                assert server.stdout.readline()
                yield server
            finally:
                server.kill()
