"""`meshctl trace`, `status` and `doctor` with real Docker containers, healthy and broken.

The client `app` runs on host1 and the server `web` on host2. Every remedy is executed.
"""

import json
import re
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from meshctl.errors import EXIT_FAILED
from meshctl.lab.host import SETTLE_S, wait_for
from tests.lab.advice.site import advised
from tests.lab.dnssite import ANSWERS, CLOSED, FIRST, site_on, use_resolv_conf
from tests.real.rigs.realdocker import IMAGE, Engine

pytestmark = pytest.mark.long

HTTPD = f"{IMAGE} sh -c 'echo page >/tmp/index.html; exec httpd -f -p 8000 -h /tmp'"
APP = f"host1: docker run -d --name app --network blue {{}} {IMAGE}"
WEB = f"host2: docker run -d --name web --network blue {{}} {HTTPD}"
BOTH = (APP.format(""), WEB.format(""))
IDLE_WEB = (BOTH[0], f"host2: docker run -d --name web --network blue {IMAGE}")
SIDECAR = f"host2: docker run -d --name side --network container:web {HTTPD}"
ON_BRIDGE = f"host2: docker run -d --name plain -p 8081:8000 {HTTPD}"
OUTSIDE = {"to": "shop.example", "port": 8081}  # a name that only the site's resolver knows
# With --dns, every version of Docker forwards queries from inside the container.
FORWARDING = (APP.format(f"--dns {FIRST}"), ON_BRIDGE)
# Docker gives the default route to the network whose name sorts first.
SECOND_NETWORK = ("host1: docker network create aaa", "host1: docker network connect aaa app")
RESOLV_CONF = "host1: docker exec app sh -c 'echo nameserver {} >/etc/resolv.conf'"
MOUNTS = " ".join(f"-v {each}:{each}:ro" for each in ("/usr", "/lib", "/lib64", "/etc/passwd", "/etc/group"))
DNSMASQ = (
    f"host1: docker run -d --name cache --network container:app {MOUNTS} {IMAGE} /usr/sbin/dnsmasq "
    "--no-daemon --no-resolv --bind-interfaces --listen-address=127.0.0.1 --server={}"
)
RECREATE = ("host1: docker rm -f app", APP.format("{printed}"))
SHOW_CGROUPS = """
at=/sys/fs/cgroup
if grep -q :freezer: /proc/self/cgroup
then mount -t tmpfs cgroups $at && mkdir $at/freezer && mount -t cgroup -o freezer cgroup $at/freezer
else mount -t cgroup2 cgroup $at
fi
"""
FULL_NAME = "web.blue.mesh.internal"
LIVE_RESTORE = "--live-restore"  # containers keep running while dockerd is stopped
VIA_BRIDGE = (BOTH[0], *SECOND_NETWORK, WEB.format("-p 8080:8000"))
NFT = "app: nft 'add table inet own; add chain inet own out {{ type filter hook output priority 0; {} }}'"


class Case(NamedTuple):
    """A setup, and what trace says about it. Each line of a script is "HOST OR CONTAINER: COMMAND"."""

    script: tuple[str, ...]
    says: str = ""  # a pattern for the verdict or the warning
    # Advice in words: a pattern for it, and a script that follows it. {printed} is the pattern's group.
    advice: str = ""
    follow: tuple[str, ...] = ()
    to: str = "web"
    port: int = 8000
    on: str = "host1"  # the host that runs trace
    undo: tuple[str, ...] = ()


def internal(*script):
    return tuple(line.replace("blue", "den") for line in script)


HEALTHY = {
    "plain": Case(BOTH),
    "default route through Docker's bridge": Case((*BOTH, *SECOND_NETWORK)),
    "--dns with the default route through Docker's bridge": Case(
        (APP.format("--dns 169.254.53.53"), BOTH[1], *SECOND_NETWORK)
    ),
    "server also on Docker's bridge": Case((*BOTH, "host2: docker network connect bridge web"), on="host2"),
    "internal network": Case(internal(*BOTH)),
    "internal network with --dns": Case(internal(APP.format("--dns 169.254.53.53"), BOTH[1])),
    "cluster name despite --dns without a server": Case((APP.format(f"--dns {CLOSED}"), BOTH[1])),
    "outside name": Case((BOTH[0], ON_BRIDGE), **OUTSIDE),
    "sidecar serves the port": Case((*IDLE_WEB, SIDECAR)),
    "image without tools": Case((*BOTH, "host2: docker exec web busybox rm -r /bin")),
    "port published by Docker": Case((BOTH[0], ON_BRIDGE), to="192.0.2.2", port=8081),
    "outside address through Docker's bridge": Case(
        (BOTH[0], *SECOND_NETWORK, ON_BRIDGE), to="192.0.2.2", port=8081
    ),
    "dnsmasq": Case((*BOTH, DNSMASQ.format(FIRST), RESOLV_CONF.format("127.0.0.1")), to=FULL_NAME),
    "unrelated rule in DOCKER-USER": Case(
        (*BOTH, "host2: iptables -I DOCKER-USER -p tcp --dport 25 -j DROP")
    ),
}

PAUSE = "host2: docker pause web"
ON_LOOPBACK = WEB.replace("-p 8000", "-p 127.0.0.1:8000")
CHECKED = "--label 'meshd.service=till 80:8000 check=tcp'"
RESTART_WEB = ("start the service in web", ("host2: docker rm -f web", BOTH[1]))
BROKEN = {
    "refused, no server": Case(IDLE_WEB, "^nothing listens on port 8000 of web$", *RESTART_WEB),
    "refused, server on loopback": Case((BOTH[0], ON_LOOPBACK.format("")), "listens only on 127.0.0.1$", *RESTART_WEB),
    "refused, server on another port": Case(
        (BOTH[0], BOTH[1].replace("8000", "9000")), "listens only on port 9000$", *RESTART_WEB
    ),
    "refused, backend on loopback": Case(
        (BOTH[0], ON_LOOPBACK.format(CHECKED)), "listens only on 127.0.0.1$",
        "start the service in web", ("host2: docker rm -f web", WEB.format(CHECKED)), to="till", port=80,
    ),
    "refused, published port on loopback": Case(
        (BOTH[0], ON_LOOPBACK.format("-p 8080:8000")), "listens only on 127.0.0.1$",
        "start the service in web", ("host2: docker rm -f web", WEB.format("-p 8080:8000")), to="192.0.2.2", port=8080,
    ),
    "paused": Case((*BOTH, PAUSE), "^web is paused"),
    "paused, seen from its host": Case((*BOTH, PAUSE), "^web is paused", on="host2"),
    "paused backend": Case(
        (BOTH[0], WEB.format("--label 'meshd.service=shop 80:8000'"), PAUSE), "^web is paused", to="shop", port=80
    ),
    "--dns without a server": Case(
        (APP.format(f"--dns {CLOSED}"), ON_BRIDGE), f"127.0.0.11 forwards the query to {CLOSED}, and no answer",
        r"recreate the container with (--dns \S+)", RECREATE, **OUTSIDE,
    ),
    "--dns without a server, through Docker's bridge": Case(
        (APP.format(f"--dns {CLOSED}"), ON_BRIDGE, *SECOND_NETWORK), f"forwards the query to {CLOSED}",
        r"recreate the container with (--dns \S+)", (*RECREATE, SECOND_NETWORK[1]), **OUTSIDE,
    ),
    "dnsmasq with a dead upstream": Case(
        (*BOTH, DNSMASQ.format(CLOSED), RESOLV_CONF.format("127.0.0.1")), f"127.0.0.1 forwards the query to {CLOSED}",
        r"put `nameserver (\S+)` first in .*'s /etc/resolv.conf", (RESOLV_CONF.format("{printed}"),), to=FULL_NAME,
    ),
    "the host's stub resolver in resolv.conf": Case(
        (*BOTH, RESOLV_CONF.format("127.0.0.53")), "nothing listens at its resolver 127.0.0.53",
        r"put `nameserver (\S+)` first in .*'s /etc/resolv.conf", (RESOLV_CONF.format("{printed}"),), to=FULL_NAME,
    ),
    "NAT rules flushed": Case(
        (*FORWARDING, "app: iptables -t nat -F"), "has flushed the NAT rules",
        "restart the container", ("host1: docker restart -t 0 app",), **OUTSIDE,
    ),
    "--add-host with a stale address": Case(
        (APP.format("--add-host web:192.0.2.99"), BOTH[1]), "/etc/hosts gives web the address 192.0.2.99",
        "recreate a Docker container without its --add-host", RECREATE,
    ),
    "a backend's label without the prefix": Case(
        (BOTH[0], WEB.format("--label app=back"), "host1: meshctl service create blue store --select app=back --port 80:8000"),
        "no endpoint on blue has the labels app=back", r"Docker labels need a prefix, as in (--label \S+);",
        ("host2: docker rm -f web", WEB.format("{printed}")), to="store", port=80, undo=("host1: meshctl service rm store",),
    ),
    "output policy": Case((*BOTH, "app: iptables -P OUTPUT DROP"), "app drops its own packets"),
    "output policy, to a service": Case(
        (BOTH[0], WEB.format("--label 'meshd.service=mall 80:8000'"), "app: iptables -P OUTPUT DROP"),
        "app drops its own packets", to="mall", port=80,
    ),
    "input policy": Case((*BOTH, "app: iptables -P INPUT DROP"), "app drops packets from web"),
    "forwarded queries dropped": Case(
        (*FORWARDING, "app: iptables -A OUTPUT -o eth0 -p udp -j DROP"), f"app drops the queries .* to {FIRST}", **OUTSIDE,
    ),
    "loopback dropped": Case(
        (*BOTH, "app: iptables -A INPUT -i lo -j DROP"), "app drops its queries to Docker's resolver"
    ),
    "host drops queries": Case(
        (*FORWARDING, "host1: iptables -t raw -A PREROUTING -p udp --dport 53 -j DROP"), "host1 drops",
        undo=("host1: iptables -t raw -F PREROUTING",), **OUTSIDE,
    ),
    "paused, with a published port": Case(
        (BOTH[0], WEB.format("-p 8080:8000"), PAUSE), "^web is paused", to="192.0.2.2", port=8080
    ),
    "paused sidecar": Case(
        (*IDLE_WEB, SIDECAR, "host2: docker pause side"), "serves this port of web is paused", on="host2"
    ),
    "DOCKER-USER": Case(
        (*BOTH, "host2: iptables -I DOCKER-USER -p tcp --dport 8000 -j DROP"), "host2 drops .* DOCKER-USER"
    ),
    "DOCKER-USER before a port published by Docker": Case(
        (BOTH[0], ON_BRIDGE, "host2: iptables -I DOCKER-USER -i eth0 -j DROP"), "host2 drops .* DOCKER-USER",
        to="192.0.2.2", port=8081,
    ),
    "DOCKER-USER on the client's host, through Docker's bridge": Case(
        (*VIA_BRIDGE, "host1: iptables -I DOCKER-USER -p tcp --dport 8080 -j DROP"), "host1 drops .* DOCKER-USER",
        to="192.0.2.2", port=8080,
    ),
    "DOCKER-USER against the addresses of Docker's bridge": Case(
        (*VIA_BRIDGE, "host1: iptables -I DOCKER-USER -s 172.16.0.0/12 -j DROP"), "host1 drops .* DOCKER-USER",
        to="192.0.2.2", port=8080,
    ),
    "DOCKER-USER against the answers, through Docker's bridge": Case(
        (*VIA_BRIDGE, "host1: iptables -I DOCKER-USER -i eth0 -j DROP"), "host1 drops .* DOCKER-USER",
        to="192.0.2.2", port=8080,
    ),
    "DOCKER-USER on the server's host, through Docker's bridge": Case(
        (*VIA_BRIDGE, "host2: iptables -I DOCKER-USER -i eth0 -j DROP"), "host2 drops .* DOCKER-USER",
        to="192.0.2.2", port=8080,
    ),
    "client's firewall, through Docker's bridge": Case(
        (*VIA_BRIDGE, "app: iptables -A OUTPUT -p tcp -j DROP"), "app drops its own packets", to="192.0.2.2", port=8080
    ),
    "forwarded queries dropped by iptables-legacy": Case(
        (*FORWARDING, "app: iptables-legacy -A OUTPUT -o eth0 -p udp -j DROP"), "app drops the queries .* iptables-legacy", **OUTSIDE,
    ),
    "answers dropped by iptables-legacy": Case(
        (*FORWARDING, "app: iptables-legacy -A INPUT -i eth0 -p udp -j DROP"), "app drops the answers .* iptables-legacy", **OUTSIDE,
    ),
    "output policy of iptables-legacy": Case((*BOTH, "app: iptables-legacy -P OUTPUT DROP"), "policy .* iptables-legacy"),
    "forwarded queries dropped by nft": Case(
        (*FORWARDING, NFT.format("oifname eth0 udp dport 53 drop;")), "app drops the queries .* inet own", **OUTSIDE,
    ),
    "output policy of nft": Case((*BOTH, NFT.format("policy drop;")), "app drops its own packets .* inet own"),
}  # fmt: skip


class Site:
    """Two hosts with Docker engines."""

    def __init__(self, engines):
        self.engines = {engine.host.name: engine for engine in engines}

    def shell(self, where, line):
        """Run a line as root on a host, or in the network namespace of the container app or web."""
        engine = self.engines[{"app": "host1", "web": "host2"}.get(where, where)]
        enter = ()
        if where not in self.engines:
            enter = ("nsenter", "--net", "--target", engine.well("inspect", "-f", "{{.State.Pid}}", where))
        done = engine.host.run(*enter, "sh", "-ec", line)
        assert not done.returncode, f"{line}: {done.stderr}"

    def run(self, script):
        for where, line in (each.split(": ", 1) for each in script):
            if line.startswith("docker "):
                line = f"{self.engines[where].client} --host unix://{self.engines[where].socket}{line.removeprefix('docker')}"
            self.shell(where, line)

    @contextmanager
    def set_up(self, case):
        try:
            self.run(case.script)
            self.wait_known()
            yield
        finally:
            self.run(case.undo)
            for engine in self.engines.values():
                engine.docker("rm", "-f", *engine.well("ps", "-aq").split())
                engine.docker("network", "rm", "aaa")
                engine.host.run("iptables", "-F", "DOCKER-USER")

    def wait_known(self):
        """Wait until both hosts know the same endpoints, with what Docker says about them."""

        def known():
            one, two = (engine.host.get("endpoints") for engine in self.engines.values())
            seen = [
                sorted((each["id"], each["name"], each["readiness"]) for each in some) for some in (one, two)
            ]
            return seen[0] == seen[1] and not any(each["labels_pending"] for each in one)

        wait_for("the endpoints are known", SETTLE_S, known)

    def trace(self, case):
        """Return the failed step or the warnings, and the verdict."""
        host = self.engines[case.on].host
        done = host.meshctl("-o", "json", "trace", "app", case.to, "--port", str(case.port))
        assert not done.stderr
        found = json.loads(done.stdout)
        steps = [[step for step in found["steps"] if step["state"] == state] for state in ("wrong", "warn")]
        return steps[0][:1] or steps[1], found

    def flows(self, case):
        """Return whether app gets the page, using its own resolver."""
        wget = ("busybox", "timeout", "3", "wget", "-qO-", f"http://{case.to}:{case.port}")
        return self.engines["host1"].docker("exec", "app", *wget).stdout == "page\n"


@pytest.fixture(scope="module")
def site(lab, tmp_path_factory):
    folder = tmp_path_factory.mktemp("docker")
    lab.hosts[0].json("network", "create", "blue")
    lab.hosts[0].json("network", "create", "den", "--internal")
    with ExitStack() as stack:
        stack.enter_context(site_on(lab))
        stack.enter_context(pytest.MonkeyPatch.context()).setitem(ANSWERS, FIRST, "192.0.2.2")
        engines = [Engine(host, folder / host.name) for host in lab.hosts]
        for engine in engines:
            host, resolvers = engine.host, engine.dir / "resolv.conf"
            stack.callback(engine.down)
            engine.up(LIVE_RESTORE)
            resolvers.write_text(f"nameserver {FIRST}\n")
            assert not engine.inside("mount", "--bind", str(resolvers), "/etc/resolv.conf")  # only for Docker
            host.wait_network("den")
            host.stop()
            host.configure(docker={"socket": str(engine.socket)})
            host.start()
            use_resolv_conf(host, resolvers.read_text(), until=FIRST)
            stack.enter_context(engine.names_are_read())
            # The lab gives its hosts no cgroup file system, where trace finds out what is frozen.
            assert not host.run("sh", "-ec", SHOW_CGROUPS).returncode
            engine.join("blue")
            engine.join("den")
        yield Site(engines)


def on_every_docker(cases, *names):
    """Return the cases as parameters. ``names`` are those that depend on Docker's resolver or firewall rules."""
    assert {*names} <= {*cases}
    return [pytest.param(name, marks=pytest.mark.every_docker if name in names else ()) for name in cases]


@pytest.mark.parametrize(
    "name", on_every_docker(HEALTHY, "internal network", "outside name", "port published by Docker")
)
def test_a_healthy_setup_gets_no_warning(site, name):
    case = HEALTHY[name]
    with site.set_up(case):
        wait_for("traffic flows", SETTLE_S, lambda: site.flows(case))
        faults, found = site.trace(case)
        assert (faults, found["ok"]) == ([], True)
        for engine in site.engines.values():
            assert "all is well" in engine.host.meshctl("status").stdout
        doctor = site.engines["host1"].host.meshctl("doctor", "--all")
        assert "no problems found" in doctor.stdout


@pytest.mark.parametrize(
    "name",
    on_every_docker(
        BROKEN,
        "--dns without a server",
        "NAT rules flushed",
        "DOCKER-USER",
        "DOCKER-USER before a port published by Docker",
    ),
)
def test_the_cause_is_named_and_its_remedy_works(site, name):
    case = BROKEN[name]
    with site.set_up(case):
        assert not site.flows(case)
        (fault,), _ = site.trace(case)
        assert re.search(case.says, fault["detail"]), fault
        if case.advice:
            advice = re.search(case.advice, fault["remedy"])
            assert advice, fault
            site.run(line.replace("{printed}", "".join(advice.groups())) for line in case.follow)
        else:
            assert fault["command"], fault
            assert fault["remedy"].endswith(fault["command"])
            site.shell(fault["inside"] or fault["host"], fault["command"])
        wait_for("traffic flows", SETTLE_S, lambda: site.flows(case))
        wait_for("trace finds nothing wrong", 3 * SETTLE_S, lambda: not site.trace(case)[0])


@pytest.mark.every_docker
def test_a_port_that_docker_publishes_leads_to_its_container(site):
    idle = f"host2: docker run -d --name plain -p 8081:8000 {IMAGE}"
    case, engine = Case((BOTH[0], idle), to="192.0.2.2", port=8081), site.engines["host2"]
    with site.set_up(case):
        (fault,), _ = site.trace(case)
        to = f"{engine.ip('plain', 'bridge')} port 8000"
        assert f"is refused: Docker on host2 forwards it to {to}" in fault["detail"]
        assert f"at {to.split()[0]} accept connections on port 8000" in fault["remedy"]
        advised(fault, "or correct the port mapping")
        command = re.search("`docker (.*)`", advised(fault, "shows the container"))[1]
        assert engine.well(*command.split()).endswith(" plain")
        site.run([f"host2: docker exec -d plain {HTTPD.removeprefix(IMAGE)}"])
        wait_for("traffic flows", SETTLE_S, lambda: site.flows(case))
        assert not site.trace(case)[0]


CRASHING = (
    BOTH[1].replace("-d", "-d --restart always").replace("'echo", "'test -e /tmp/broken && exit 1; echo")
)
GONE = {  # the fault, the container's host, and the repair if starting it is not enough
    "stopped": ((*BOTH, "host2: docker stop -t 0 web"), "host2", ()),
    "killed": ((*BOTH, "host2: docker kill web"), "host2", ()),
    "stopped client": ((*BOTH, "host1: docker kill app"), "host1", ()),
    "restarting": (
        (BOTH[0], CRASHING, "host2: docker exec web sh -c '>/tmp/broken'", "host2: docker restart -t 0 web"),
        "host2", ("host2: docker rm -f web", BOTH[1]),
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", GONE)
def test_the_hint_for_a_removed_endpoint_leads_to_its_container(site, name):
    script, where, repair = GONE[name]
    case, host = Case(script[:2]), site.engines["host1"].host
    hint = (
        rf"last ran on {where}, until .*\n.*on {where}, .*`docker (logs .*)`, then run `docker (start .*?)`"
    )

    commands = []

    def explained():
        done = host.meshctl("trace", "app", "web", "--port", "8000")
        found = re.search(hint, done.stderr)
        commands[:] = found.groups() if found else ()
        return done.returncode == EXIT_FAILED and found

    with site.set_up(case):
        site.run(script[2:])
        wait_for("trace names the container", 3 * SETTLE_S, explained)
        logs, start = commands
        site.engines[where].well(*logs.split())
        site.run(repair or [f"{where}: docker {start}"])
        wait_for("traffic flows", SETTLE_S, lambda: site.flows(case))


def test_doctor_lists_a_paused_container_without_failing(site):
    case, host = Case((*BOTH, "host2: docker network connect den web", PAUSE)), site.engines["host2"].host

    def listed():
        return [each for each in host.json("doctor") if each["check"] == "paused"]

    with site.set_up(case):
        wait_for("doctor lists the pause", SETTLE_S, listed)
        (finding,) = listed()
        assert finding["detail"].startswith("web is paused")
        assert not host.meshctl("doctor").returncode
        site.shell("host2", finding["remedy"])
        wait_for("traffic flows", SETTLE_S, lambda: site.flows(case))
        wait_for("doctor lists no pause", SETTLE_S, lambda: not listed())


def test_names_resolve_again_once_docker_is_started(site):
    case, engine = Case((BOTH[0], ON_BRIDGE), **OUTSIDE), site.engines["host1"]
    with site.set_up(case):
        engine.stop()
        try:
            (fault,), _ = site.trace(case)
        finally:
            engine.start(LIVE_RESTORE)
        assert "dockerd is not running" in fault["detail"]
        assert advised(fault, "start Docker if it is stopped").startswith("on host1")
        wait_for("traffic flows", SETTLE_S, lambda: site.flows(case))
        assert not site.trace(case)[0]


@contextmanager
def frozen(pid, group):
    """Pause a process as a program other than a container runtime would, in a new cgroup."""
    v1 = Path("/sys/fs/cgroup/freezer").exists()
    folder = Path("/sys/fs/cgroup", "freezer" if v1 else "", group)
    file, on, off = ("freezer.state", "FROZEN", "THAWED") if v1 else ("cgroup.freeze", "1", "0")
    folder.mkdir()  # Engine.down removes it
    (folder / "cgroup.procs").write_text(pid)
    (folder / file).write_text(on)
    try:
        yield
    finally:
        (folder / file).write_text(off)


def test_a_server_that_another_program_froze_answers_once_that_program_resumes_it(site):
    case, engine = Case(BOTH, on="host2"), site.engines["host2"]
    with site.set_up(case):
        wait_for("traffic flows", SETTLE_S, lambda: site.flows(case))
        with frozen(engine.well("inspect", "-f", "{{.State.Pid}}", "web"), f"{engine.host.ns}/batch"):
            assert not site.flows(case)
            (fault,), _ = site.trace(case)
            assert fault["detail"].endswith("/batch is frozen")
            assert advised(fault, "resume it with the program that paused it").startswith("on host2")
        wait_for("traffic flows", SETTLE_S, lambda: site.flows(case))
        assert not site.trace(case)[0]
