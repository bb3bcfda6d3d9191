"""A user's whole estate on 0.2.2314, set up with that release's defaults and manual, and what must hold for it.

host1 and host2 are servers that run the shop's replicas. host1 also has its database, and host2 a virtual machine.
host3 is a server without containers: it is the shop's entry host, is attached to its network, keeps the file for
`apply` and serves the laptop. host4 is at home behind NAT, and runs a wiki on the encrypted network `family`.
"""

import re
import subprocess
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from unittest import mock

from meshctl.lab import wireguard, wires
from meshctl.lab.homes import Home
from tests.real.rigs import libvirt, movedshop
from tests.real.rigs.booted import WRITABLE_CGROUPS, BootedLan
from tests.real.rigs.bootedmesh import ask, install, released_deb, start_wireguard_go, wait_alive, wait_ready
from tests.real.rigs.customers import HTTP, Customers
from tests.real.rigs.libvirt import ECHO_PORT, SHELL_PORT
from tests.real.rigs.realdocker import image
from tests.support import sockets
from tests.support.laptop import laptop_on
from tests.support.safety import promise

RELEASE = "0.2.2314"
SHOP, FAMILY = "shop_default", "family"
PUBLIC = "192.0.3"  # documentation addresses do not count as public, and the lab has no way out
MAIL, PRINTER = "10.9.0.25", "10.9.0.99"  # machines in the servers' data centre
RECOVER_S = 300
ECHO = f"nc -ll -p {ECHO_PORT} -e cat"
PRIORITY = "[Service]\nNice=-10\n"
"""On a busy machine, the customers could delay a restart beyond the minute for which containers keep their names."""

ENDPOINTS = {
    "db": ("host1", "shop-db-1"),
    "web1": ("host1", "shop-web-1"),
    "web2": ("host2", "shop-web-1"),
    "vm1": ("host2", "vm1"),
    "host3": ("host3", "host3"),
    "laptop": ("host3", "laptop"),
    "wiki": ("host4", "wiki"),
    "safe": ("host4", "safe"),
}
"""The host and the name of each endpoint."""

PROJECT = {
    "compose.yaml": f"""
x-server: &server {{image: box, init: true, restart: unless-stopped}}
services:
  web:
    <<: *server
    command: sh -c '{ECHO} & exec httpd -f -h /www'
    environment: ["BANNER=${{BANNER}}"]
    ports: ["{HTTP}:80"]
    volumes: [./www:/www:ro]
    depends_on: [db]
  db:
    <<: *server
    command: sh -c '{ECHO} & exec nc -ll -p 5432 -e tee -a /data/orders'
    ports: ["127.0.0.1:7007:{ECHO_PORT}"]
    volumes: [orders:/data]
volumes: {{orders: {{}}}}
""",
    "placement.toml": 'default = "host1"\n[services]\nweb = ["host1", "host2"]\n[balance]\nweb = "80 check=tcp"\n',
    "www/cgi-bin/index.cgi": """#!/bin/sh
printf 'Content-Type: text/plain\\r\\n\\r\\n'
[ -n "$QUERY_STRING" ] || exec echo "Welcome to the shop"
echo "ordered $QUERY_STRING" | nc db 5432 2>&1
""",
}

FILE = "/root/mesh.toml"
MESH = f"""version = 1

[network.{SHOP}]
isolate = [{{ select = "*" }}, {{ select = "shop/web", egress = true }}]
allow = [
  {{ from = "outside", to = "shop/web", ports = [80] }},
  {{ from = "shop/web", to = "shop/db", ports = [5432] }},
  {{ from = "shop/web", to = "domain:mail.corp.example", ports = [{ECHO_PORT}] }},
  {{ from = "vm1", to = "shop/web", ports = [{ECHO_PORT}] }},
  {{ from = "host", to = ["shop/db", "vm1"], ports = [{ECHO_PORT}, {SHELL_PORT}] }},
]

[network.{FAMILY}]
encrypted = true
subnets = ["10.42.0.0/20"]
isolate = [{{ select = "*" }}]
allow = [{{ from = ["laptop", "outside"], to = "wiki", ports = [{ECHO_PORT}] }}]

[network.{FAMILY}.service.pages]
select = "app=wiki"
ports = [{ECHO_PORT}]
publish = ["8007:{ECHO_PORT}"]

[dns]
"mail.corp.example" = "{MAIL}"
"printer.corp.example" = "{PRINTER}"
"""  # noqa: S608 (this is TOML, not SQL)
INTERFACE = (
    f"<interface type='ethernet'><script path='/run/libvirt/meshd/{SHOP}'/><model type='virtio'/></interface>"
)


def echoes(connection):
    """Return whether an echo server returns a message that takes several full-sized packets."""
    message = b"x" * 10_000
    with suppress(OSError), connection.makefile("rb") as answer:
        connection.sendall(message)
        return answer.read(len(message)) == message
    return False


def calls(namespace, address, port):
    """Return whether an echo server answers a new connection."""
    with suppress(OSError), sockets.connect(namespace, address, port) as connection:
        return echoes(connection)
    return False


class Estate:
    """The running hosts, the laptop, and an outsider who is the servers' neighbour."""

    def __init__(self, lan, laptop):
        self.hosts = self.origin, self.hypervisor, self.entry, self.home = lan.hosts
        self.laptop, self.laptop_file = laptop, ""
        self.outsider = wires.lan_namespace(lan.id)
        self.customers = Customers(self.outsider)
        self.addresses = {}  # by the names in ENDPOINTS
        self._entrances = [(host.address, HTTP) for host in self.hosts[:3]]
        self._rebooting = ""  # the namespace of a host that makes no calls, because it is off
        self.transcript = []

    def type(self, host, line, status=0):
        """Type a line in the project's folder, check its exit status, and return all that it has printed."""
        done = host.run("sh", "-ec", f"exec 2>&1; cd {movedshop.FOLDER}; {line}", check=False)
        self.transcript.append(f"{time.strftime('%X')} {host.name}# {line}\n{done.stdout}")
        assert status in (done.returncode, None), f"exit status {done.returncode}: {self.transcript[-1]}"
        return done.stdout

    def status(self, host):
        return host.sh("meshctl status", check=False)

    def reboot(self, host, end):
        """Switch a host off by calling ``end``, and boot it again."""
        self._rebooting = host.ns
        end()
        host.clear_network()
        host.boot()
        wait_ready(host)
        self._rebooting = ""

    def _look_up_addresses(self):
        """Note the endpoints' addresses, and give the outsider routes to them. Return the missing endpoints."""
        rows = ask(self.entry, "endpoint", "ls") or ()
        found = {(row["host"], row["name"]): row["ips"][0].partition("/")[0] for row in rows}
        if missing := [name for name, endpoint in ENDPOINTS.items() if endpoint not in found]:
            return missing
        self.addresses = {name: found[endpoint] for name, endpoint in ENDPOINTS.items()}
        routers = {"db": self.origin, "web2": self.hypervisor, "vm1": self.hypervisor}
        routes = [
            f"route replace {self.addresses[name]} via {host.address}" for name, host in routers.items()
        ]
        wires.batch(self.outsider, routes)
        return []

    def open_paths(self):
        """Return the calls that must work, as namespace, address and port."""
        return {
            "the attached host calls db": (self.entry.ns, self.addresses["db"], ECHO_PORT),
            "the attached host calls the guest": (self.entry.ns, self.addresses["vm1"], ECHO_PORT),
            "host1 calls db's port on loopback": (self.origin.ns, "127.0.0.1", 7007),
            "the laptop calls the wiki": (self.laptop.ns, self.addresses["wiki"], ECHO_PORT),
            "the outsider calls the wiki's port": (self.outsider, self.entry.address, 8007),
        }

    def closed_paths(self):
        """Return the calls that must fail. Another caller reaches each of their servers."""
        return {
            "the outsider calls db": (self.outsider, self.addresses["db"], ECHO_PORT),
            "the outsider calls web's private port": (self.outsider, self.addresses["web2"], ECHO_PORT),
            "the outsider calls the guest": (self.outsider, self.addresses["vm1"], ECHO_PORT),
            "the outsider calls db's port on loopback": (self.outsider, self.origin.address, 7007),
            "the attached host calls web's private port": (self.entry.ns, self.addresses["web2"], ECHO_PORT),
            "the attached host calls db's port for orders": (self.entry.ns, self.addresses["db"], 5432),
            "the laptop calls the safe": (self.laptop.ns, self.addresses["safe"], ECHO_PORT),
        }

    def _calls_from_inside(self, caller, name):
        """Return whether the guest, or the replica on a host, reaches the echo server at a name or address."""
        call = f"(echo hello; sleep 2) | nc -w 3 {name} {ECHO_PORT}"
        if caller == "vm1":
            return "hello" in libvirt.inside(self.entry.ns, self.addresses["vm1"], call)
        (host,) = (each for each in self.hosts if each.name == caller)
        return "hello" in host.sh(f"docker exec $(docker ps -qf name=web) sh -c '{call}'", check=False)

    def _faults(self):
        """Try all that is allowed, and yield what does not work."""
        yield from (f"{name} has no endpoint" for name in self._look_up_addresses())
        yield from (what for what, path in self.open_paths().items() if not calls(*path))
        yield from filter(None, map(self.customers.order, self._entrances))
        for caller, callee in (
            ("vm1", self.addresses["web2"]),
            ("vm1", "shop-web-1"),
            ("host1", "mail.corp.example"),
            ("host2", "mail.corp.example"),
        ):
            if not self._calls_from_inside(caller, callee):
                yield f"{caller} calls {callee}"
        if self.laptop.resolves("wiki") != {self.addresses["wiki"]}:
            yield "the laptop resolves the wiki's name"
        if self.home.run("docker", "exec", "safe", "nc", "127.0.0.1", str(ECHO_PORT), check=False).returncode:
            yield "the safe listens"

    def works(self):
        """Wait until all that is allowed works. Then check the closed paths from inside, and the orders."""
        deadline = time.monotonic() + RECOVER_S
        while fault := next(self._faults(), ""):
            assert time.monotonic() < deadline, f"this does not work: {fault}"
            time.sleep(1)
        with promise("the policy lets no forbidden packet through"):
            assert not self._calls_from_inside("vm1", self.addresses["db"])
            assert not self._calls_from_inside("host2", "printer.corp.example")
        confirmed = {f"ordered {number}" for number in self.customers.confirmed.copy()}
        assert confirmed <= {*self.origin.sh("docker exec shop-db-1 cat /data/orders").splitlines()}

    @contextmanager
    def nothing_opens(self):
        """Try the closed paths for as long as the block runs."""
        done, attempts, opened = threading.Event(), deque(), set()

        def judge(keep):
            while len(attempts) > keep:
                what, attempt = attempts.popleft()
                with attempt, suppress(OSError):
                    attempt.getpeername()  # fails unless it has connected
                    opened.add(what)

        def knock():
            while not done.wait(0.1):
                for what, (namespace, address, port) in self.closed_paths().items():
                    if namespace != self._rebooting:
                        attempt = sockets.socket_in(namespace, address)
                        attempt.setblocking(False)
                        attempt.connect_ex((address, port))
                        attempts.append((f"{time.strftime('%X')} {what}", attempt))
                judge(keep=200)  # a slow answer has about three seconds
            judge(keep=0)

        with ThreadPoolExecutor() as pool:
            knocking = pool.submit(knock)
            try:
                yield
            finally:
                done.set()
        knocking.result()
        with promise("what was closed before the upgrade stays closed"):
            assert not opened, sorted(opened)

    @contextmanager
    def no_order_is_lost(self):
        """Run the block while customers use all three servers, and then check the whole estate."""
        with self.customers.visiting(self._entrances) as tally:
            yield tally
            self.works()

    @contextmanager
    def no_request_fails(self):
        with self.no_order_is_lost() as tally:
            yield
        assert not tally.failures, "\n".join([str(tally), *tally.failures[:20]])

    @contextmanager
    def connections_survive(self):
        """Keep a connection open on each open path while the block runs."""
        with ExitStack() as stack:
            connections = {
                what: stack.enter_context(sockets.connect(*path, seconds=RECOVER_S))
                for what, path in self.open_paths().items()
            }
            assert all(map(echoes, connections.values()))
            yield
            assert [what for what, connection in connections.items() if not echoes(connection)] == []

    def inventory(self):
        """Return what an upgrade must keep: the cluster's objects, its addresses and the running processes."""
        found = {
            (row["host"], row["name"], row["mac"], *row["ips"]) for row in ask(self.entry, "endpoint", "ls")
        }
        found |= {line for line in self.entry.sh("meshctl export").splitlines() if not line.startswith("#")}
        for host in (self.origin, self.hypervisor, self.home):
            found |= {
                *host.sh("docker inspect -f '{{.Name}} {{.State.StartedAt}}' $(docker ps -q)").splitlines()
            }
        return found

    def report(self):
        """Return what helps to explain a failure."""
        script = "exec 2>&1; meshctl status; meshctl endpoint ls; journalctl -b -n 30 -u 'meshd*'"
        hosts = [f"== {host.name}\n{host.run('sh', '-c', script, check=False).stdout}" for host in self.hosts]
        return "\n".join([*self.transcript, *hosts])


def form_cluster(estate):
    """Install 0.2.2314, and join all hosts with the token that `init` prints."""
    origin, package = estate.origin, released_deb(RELEASE)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda host: install(host, package), estate.hosts))
    token = re.search(r"meshd1\.\S+", estate.type(origin, "meshctl init"))[0]
    for host in estate.hosts:
        if host is not origin:
            estate.type(host, f"meshctl join {token}")
        if not wireguard.in_kernel():
            start_wireguard_go(host)
    for host in estate.hosts:
        wait_alive(host, 4)


def deploy(estate):
    """Start all that the estate runs, as the manual of 0.2.2314 says."""
    origin, hypervisor, entry, home = estate.hosts
    for host in (origin, hypervisor, home):
        host.sh("docker import /root/image.tar box")
    for name, text in PROJECT.items():
        origin.write(f"{movedshop.FOLDER}/{name}", text, 0o755)
    estate.type(origin, "meshctl compose up --all")

    libvirt.define(hypervisor, "vm1", INTERFACE)
    estate.type(hypervisor, "systemctl try-restart libvirtd; virsh autostart vm1; virsh start vm1")
    entry.write(FILE, MESH)
    estate.type(entry, f"meshctl attach {SHOP} --host; meshctl apply -f {FILE}")
    estate.type(home, f"meshctl docker create {FAMILY}")
    for name in ("wiki", "safe"):
        options = (
            f"--init --restart unless-stopped --network {FAMILY} --name {name} -l meshd.label.app={name}"
        )
        estate.type(home, f"docker run -d {options} box {ECHO}")
    estate.laptop_file = entry.sh(f"meshctl client add {FAMILY} laptop")
    estate.laptop.up(estate.laptop_file)


@contextmanager
def booted(scratch):
    """Provide the estate's machines, without meshd."""
    initrd = libvirt.build_initrd(scratch)
    unused = {"host1": ["libvirtd"], "host3": ["libvirtd", "docker", "containerd"], "host4": ["libvirtd"]}

    def prepare(host):
        libvirt.prepare(host, initrd)
        host.write("/etc/systemd/system/docker.service.d/cgroups.conf", WRITABLE_CGROUPS)
        host.write("/etc/systemd/system/meshd.service.d/priority.conf", PRIORITY)
        host.write("/etc/resolv.conf", f"nameserver {wires.address(wires.GATEWAY_NUMBER)}\n")
        host.add_disk("/var/lib/docker")
        host.put(image(scratch), "/root/image.tar")
        (host.root / movedshop.FOLDER.lstrip("/")).mkdir()
        for name in unused.get(host.name, ()):
            for unit in (f"{name}.service", f"{name}.socket"):
                (host.root / "etc/systemd/system" / unit).symlink_to("/dev/null")

    def address(number, family=4, usual=wires.address):
        return f"{PUBLIC}.{number}" if family == 4 else usual(number, family)

    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(wires, "address", address))
        packages = ("docker.io", "docker-compose", "openssl", *libvirt.PACKAGES)
        lan = BootedLan(4, packages, prepare, docker=28, homes=[Home(1, (4,))])
        stack.callback(lan.remove)  # this also ends the servers below
        libvirt.allow_ssh(lan.hosts[:2])
        outside = wires.lan_namespace(lan.id)
        wires.batch(outside, [f"address add {each}/32 dev lo" for each in (MAIL, PRINTER)])
        subprocess.run([*wires.netns_prefix(outside), *movedshop.RESOLVER], check=True)
        subprocess.run(
            [*wires.netns_prefix(outside), "setsid", "--fork", "busybox", *ECHO.split()], check=True
        )
        yield Estate(lan, stack.enter_context(laptop_on(lan.id, scratch)))
