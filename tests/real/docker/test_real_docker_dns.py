"""Cluster names in the containers of a Docker with default settings, whatever resolver the host has."""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import dns.message
import dns.reversename
import pytest

from meshctl.lab.host import wait_for
from meshctl.namespaces.netns import call_in_namespace
from meshd.runtimes.docker.helper.intercept import ALIVE_S
from tests.lab import dnssite
from tests.lab.dnssite import ANSWERS, CLOSED, FIRST, FIRST6
from tests.real.rigs.realdocker import IMAGE, Engine
from tests.support import acceleration
from tests.support.getaddrinfo import C_SOURCE
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

DOCKER = ("127.0.0.11", 53)
STUB = "127.0.0.53"
OUTSIDE = [ANSWERS[FIRST]]
SOON_S = 60


@pytest.fixture(scope="module")
def world(lab, tmp_path_factory):
    """An engine on host1. On host2, each network has an endpoint called db, and one called only-NETWORK."""
    one, two = lab.hosts
    engine, db = Engine(one, tmp_path_factory.mktemp("docker") / one.name), {}
    with contextlib.ExitStack() as stack:
        stack.callback(engine.down)
        site = stack.enter_context(dnssite.site_on(lab))
        stack.enter_context(pytest.MonkeyPatch.context()).setitem(ANSWERS, STUB, ANSWERS[FIRST])
        stack.enter_context(site.serving(one.ns, STUB))
        engine.up("--live-restore")
        for network, *flags in (("blue", "--ipv6"), ("green",), ("back", "--internal")):
            two.json("network", "create", network, *flags)
            where = ("--netns", lab.container(network))
            made = two.json("attach", network, *where, "--name", "db", "--alias", f"only-{network}")
            db[network] = [ip.partition("/")[0] for ip in made["ips"]]
            one.wait_network(network)
            engine.join(network)
        engine.well("network", "create", "own")
        yield SimpleNamespace(engine=engine, host=one, site=site, db=db, lab=lab)


@pytest.fixture
def bare(world):
    """The same, without the helper unit. The test's containers are removed afterwards."""
    use_resolvers(world, STUB)
    yield world
    if containers := world.engine.well("ps", "-aq").split():
        world.engine.well("rm", "-f", *containers)


@pytest.fixture
def helped(bare):
    """The same, with the helper unit, whose programs are in ``helpers``."""
    with bare.engine.names_are_read() as bare.helpers:
        restart(bare.host)  # the daemon then connects to the unit at its first container
        yield bare
        for program in bare.helpers:
            program.send_signal(signal.SIGCONT)


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """A folder with the static programs glibc and musl, which look names up."""
    folder = tmp_path_factory.mktemp("programs")
    (folder / "main.c").write_text(C_SOURCE)
    for name, compiler in (("glibc", "cc"), ("musl", "musl-gcc")):
        subprocess.run(
            [compiler, "-static", "-o", name, "main.c"], cwd=folder, capture_output=True, check=True
        )
    return folder


def restart(host):
    host.stop()
    host.start()


def use_resolvers(world, *servers, options=""):
    text = "".join(f"nameserver {each}\n" for each in servers) + options
    assert world.host.run("sh", "-c", 'printf %s "$0" >/etc/resolv.conf', text).returncode == 0


def namespace(world, container):
    return f"/proc/{world.engine.well('inspect', '-f', '{{.State.Pid}}', container)}/ns/net"


def socket_in(world, container, kind):
    with open(namespace(world, container)) as file:
        return call_in_namespace(file.fileno(), container, partial(socket.socket, socket.AF_INET, kind))


def connect(world, container, *, tcp=False):
    """Return a socket in a container that is connected to Docker's resolver."""
    sock = socket_in(world, container, socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM)
    sock.settimeout(2)
    sock.connect_ex(DOCKER)
    return sock


def ask(world, container, name, kind="A", *, tcp=False):
    with connect(world, container, tcp=tcp) as sock:
        return dnssite.look_up(sock, name, kind)


def becomes(expected, look_up, *args, **options):
    wait_for(f"{args[1:]} gives {expected}", SOON_S, lambda: look_up(*args, **options) == expected)


def first_lookup(world, programs, library, network, *names):
    """Return the addresses that a container finds if looking up ``names`` is the first thing that it does."""
    run = (
        "run",
        "--rm",
        "--network",
        network,
        "-v",
        f"{programs}:/programs:ro",
        IMAGE,
        f"/programs/{library}",
    )
    return [sorted(line.split()) for line in world.engine.docker(*run, *names).stdout.splitlines()]


def alarm(world, pattern):
    """Wait until status prints a line that matches ``pattern``, and return the match."""
    wait_for(pattern, SOON_S, lambda: re.search(pattern, world.host.meshctl("status").stdout))
    return re.search(pattern, world.host.meshctl("status").stdout)


def all_is_well(world):
    wait_for("all is well", SOON_S, lambda: world.host.meshctl("status").stdout.startswith("all is well"))


@pytest.mark.ci
@pytest.mark.parametrize("servers", [(FIRST,), (STUB,), (FIRST6,), (CLOSED,), ()], ids=str)
@pytest.mark.every_docker
def test_a_containers_first_lookup_finds_a_name_on_another_host(helped, programs, servers):
    use_resolvers(helped, *servers)
    for library, network in (("glibc", "blue"), ("musl", "back")):
        assert first_lookup(helped, programs, library, network, "db") == [sorted(helped.db[network])]


@pytest.mark.every_docker
def test_containers_that_start_at_once_all_find_the_name_at_their_first_lookup(helped, programs):
    with ThreadPoolExecutor(8) as pool:
        found = [*pool.map(lambda _: first_lookup(helped, programs, "musl", "back", "db"), range(24))]
    assert found == [[helped.db["back"]]] * 24


def test_each_container_sees_the_names_of_its_own_networks(helped):
    for network in ("blue", "green", "own"):
        helped.engine.run(f"on-{network}", network)
    for tcp in (False, True):
        look_up = partial(ask, helped, tcp=tcp)
        assert look_up("on-blue", "db") + look_up("on-blue", "db", "AAAA") == helped.db["blue"]
        assert look_up("on-green", "db") == helped.db["green"]
        assert look_up("on-green", "db", "AAAA") == ["NOERROR"]
        assert look_up("on-green", "only-blue") == OUTSIDE, "the site has a wildcard record"
        assert look_up("on-green", "db.blue.mesh.internal") == ["NXDOMAIN"]
        assert look_up("on-blue", "example.org", "MX") == [dnssite.RECORDS["MX"]]
        assert look_up("on-own", "db") == look_up("on-own", "db.blue.mesh.internal") == OUTSIDE
    assert dnssite.ask(helped.host.ns, "db.blue.mesh.internal", server=STUB) == OUTSIDE
    helped.engine.well("network", "connect", "green", "on-own")
    assert ask(helped, "on-own", "db") == helped.db["green"]
    helped.engine.well("network", "disconnect", "green", "on-own")
    becomes(OUTSIDE, ask, helped, "on-own", "db")
    all_is_well(helped)


@pytest.mark.every_docker
def test_an_internal_network_leaks_no_query(helped):
    engine = helped.engine
    engine.run("worker", "back")
    engine.run("beside", "back")
    helped.site.heard.clear()
    for tcp in (False, True):
        assert ask(helped, "worker", "db", tcp=tcp) == helped.db["back"]
        assert ask(helped, "worker", "beside", tcp=tcp) == [engine.ip("beside", "back")]
        assert ask(helped, "worker", "secret.example.org", tcp=tcp) == ["NXDOMAIN"]
        assert ask(helped, "worker", "beside", "TXT", tcp=tcp) in (["NOERROR"], ["NXDOMAIN"])
    with promise("no query leaves an internal network"):
        assert helped.site.heard == []
    engine.well("network", "connect", "own", "worker")
    becomes(OUTSIDE, ask, helped, "worker", "example.org")
    assert ask(helped, "worker", "db") == helped.db["back"]


@pytest.mark.parametrize("advice", ["repair", "replace"])
@pytest.mark.every_docker
def test_a_dead_resolver_is_an_alarm_until_its_advice_is_followed(helped, advice):
    def failing():
        assert ask(helped, "elsewhere", "example.org") == OUTSIDE
        assert ask(helped, "app", "db") == helped.db["green"]
        assert ask(helped, "app", "example.org") != OUTSIDE
        return [each for each in helped.host.status()["health"] if "resolvers fail" in each]

    # Every version of Docker queries a loopback resolver from the host.
    dead = "127.0.0.54" if advice == "repair" else CLOSED
    use_resolvers(helped, dead)
    helped.engine.run("app", "green")
    helped.engine.run("elsewhere", "green", "--dns", FIRST)
    wait_for("the alarm", 2 * SOON_S, failing)
    (text,) = failing()
    assert f"({dead})" in text
    assert "/etc/resolv.conf and restart the containers" in text
    with contextlib.ExitStack() as stack:
        if advice == "repair":
            stack.enter_context(pytest.MonkeyPatch.context()).setitem(ANSWERS, dead, ANSWERS[FIRST])
            stack.enter_context(helped.site.serving(helped.host.ns, dead))
        else:
            use_resolvers(helped, FIRST)
            helped.engine.well("restart", "-t", "0", "app")
        all_is_well(helped)  # although no container asks
        becomes(OUTSIDE, ask, helped, "app", "example.org")


@pytest.mark.every_docker
def test_dockers_own_names_come_first(helped, programs):
    engine = helped.engine
    engine.run("local", "own", "--network-alias", "DB")
    engine.run("linked", "own")
    flags = ("--network", "own", "--link", "linked:only-green", "-v", f"{programs}:/programs:ro")
    engine.well("create", "--name", "app", *flags, IMAGE, "sh", "-c", "/programs/musl db; exec sleep 999")
    engine.well("network", "connect", "green", "app")
    engine.well("start", "app")
    becomes(engine.ip("local", "own"), engine.well, "logs", "app")
    assert ask(helped, "app", "only-green") == [engine.ip("linked", "own")]
    assert ask(helped, "app", "db.green.mesh.internal") == helped.db["green"]
    engine.well("network", "disconnect", "own", "local")
    becomes(helped.db["green"], ask, helped, "app", "db")
    engine.well("network", "connect", "--alias", "db", "own", "local")
    becomes([engine.ip("local", "own")], ask, helped, "app", "db")
    engine.well("kill", "local")
    becomes(helped.db["green"], ask, helped, "app", "db")


@pytest.mark.every_docker
def test_local_and_remote_containers_get_the_same_form_of_answer(helped):
    helped.engine.run("near", "green")
    helped.engine.run("app", "green")
    for name, ip in (("near", helped.engine.ip("near", "green")), ("db", helped.db["green"][0])):
        becomes(
            [f"{name}.green.mesh.internal."], ask, helped, "app", str(dns.reversename.from_address(ip)), "PTR"
        )

    def form(name, kind):
        with connect(helped, "app") as sock:
            sock.send(dns.message.make_query(name, kind).to_wire())
            reply = dns.message.from_wire(sock.recv(4096))
        return reply.flags, [(each.rdtype, each.ttl, len(each)) for each in reply.answer + reply.authority]

    for kind in ("A", "AAAA", "MX", "SRV", "TXT", "ANY"):
        for suffix in ("", ".green", ".green.mesh.internal"):
            assert form(f"near{suffix}", kind) == form(f"db{suffix}", kind), (kind, suffix)


def test_a_projects_name_stays_reserved_until_its_containers_are_removed(helped, programs):
    engine, (stranger,) = helped.engine, helped.db["green"]
    wiki = ("-l", "com.docker.compose.project=wiki", "-l", "com.docker.compose.config-hash=1")
    flags = (*wiki, "--dns-search", "corp.example", "-v", f"{programs}:/programs:ro")

    def first_lookup_of_db():
        done = engine.docker("run", "--rm", "--network", "green", *flags, IMAGE, "/programs/glibc", "db")
        return re.findall(r"\d+\.[\d.]+", done.stdout)

    engine.run("wiki-db", "green", "--network-alias", "db", *wiki)
    engine.run("app", "green", *wiki)
    assert first_lookup_of_db() == [engine.ip("wiki-db", "green")]
    engine.well("rm", "-f", "wiki-db")
    restart(helped.host)
    assert "docker compose down" in helped.host.meshctl("trace", "app", "db").stderr
    assert first_lookup_of_db() == []
    engine.well("rm", "-f", "app")
    assert first_lookup_of_db() == [stranger]


def test_a_removed_containers_name_is_not_found_in_the_search_domain(helped, programs):
    use_resolvers(helped, FIRST)
    helped.engine.run("gone", "green")
    helped.engine.well("rm", "-f", "gone")
    flags = ("--rm", "--network", "green", "--dns-search", "corp.example", "-v", f"{programs}:/programs:ro")
    done = helped.engine.docker("run", *flags, IMAGE, "/programs/glibc", "gone", "wiki.corp.example")
    assert [bool(line) for line in done.stdout.splitlines()] == [False, True]


def test_a_services_short_name_leads_past_a_local_replica_to_the_service(helped):
    engine, host = helped.engine, helped.host
    service = host.json("service", "create", "green", "api", "--port", "80:8000")
    serve = ("httpd", "-f", "-p", "8000")
    engine.well(
        "run", "-d", "--name", "replica", "--network", "green", "--network-alias", "api", IMAGE, *serve
    )
    engine.run("cron", "green")
    try:
        becomes(service["ips"], ask, helped, "cron", "api")
        assert ask(helped, "replica", "api") == [engine.ip("replica", "green")]
        assert "fine: cron reaches service api" in host.meshctl("trace", "cron", "api").stdout
        assert (
            "replica resolves api to" in host.meshctl("trace", "replica", "api").stdout.split("warning:")[1]
        )
    finally:
        host.json("service", "rm", "api")
    becomes([engine.ip("replica", "green")], ask, helped, "cron", "api")


@pytest.mark.remedy("docker-dns")
def test_a_container_whose_resolv_conf_bypasses_meshd_is_reported(helped):
    helped.engine.run("app", "green")
    rewrite = partial(helped.engine.well, "exec", "app", "sh", "-c", 'echo "$0" >/etc/resolv.conf')
    rewrite("nameserver 198.51.100.53")
    line = alarm(helped, r"resolv.conf of app names 198.51.100.53.* put `(.*?)` first")[1]
    rewrite(f"{line}\nnameserver 198.51.100.53")
    assert f"app resolves db to {helped.db['green'][0]}" in helped.host.meshctl("trace", "app", "db").stdout
    all_is_well(helped)


@pytest.mark.every_docker
def test_a_short_name_resolves_if_the_host_sets_ndots(helped, programs):
    use_resolvers(helped, STUB, options="search corp.example\noptions ndots:2\n")
    restart(helped.host)
    for library in ("glibc", "musl"):
        assert first_lookup(helped, programs, library, "green", "db") == [helped.db["green"]]


def test_a_container_may_run_its_own_name_server_on_port_53(helped):
    helped.engine.run("app", "green")
    with socket_in(helped, "app", socket.SOCK_DGRAM) as server:
        server.bind(("0.0.0.0", 53))
        assert ask(helped, "app", "db") == helped.db["green"]


@pytest.mark.parametrize(
    "fault", ["daemon stops", "daemon is killed", "daemon hangs", "helper is killed", "helper hangs"]
)
def test_no_name_is_denied_while_the_daemon_or_the_helper_is_away(helped, fault):
    host = helped.host
    helped.engine.run("app", "green")
    with connect(helped, "app") as lasting, contextlib.ExitStack() as recovery:  # nginx keeps one socket
        assert dnssite.look_up(lasting, "db") == helped.db["green"]
        time.sleep(2)  # the helper gets a snapshot with that answer
        if fault.startswith("helper"):
            path = host.dir / "run/docker-names.sock"  # keep the daemon from starting another
            path.chmod(0)
            recovery.callback(path.chmod, 0o666)
            helped.helpers[-1].send_signal(signal.SIGSTOP if "hangs" in fault else signal.SIGKILL)
        elif "hangs" in fault:
            os.kill(host.pid, signal.SIGSTOP)
            recovery.callback(os.kill, host.pid, signal.SIGCONT)
        else:
            recovery.callback(host.start)
            host.stop() if "stops" in fault else host.kill()
        lasting.settimeout(SOON_S)
        for _ in range(10 * (ALIVE_S + 1)):
            assert dnssite.look_up(lasting, "db") == helped.db["green"]
            time.sleep(0.1)
        for tcp in {False, fault.startswith("daemon")}:  # only the helper can connect to Docker's resolver
            assert ask(helped, "app", "example.org", tcp=tcp) == OUTSIDE
            assert ask(helped, "app", "app", tcp=tcp) == [helped.engine.ip("app", "green")]
        recovery.close()
        becomes(helped.db["green"], ask, helped, "app", "only-green")
        assert dnssite.look_up(lasting, "db") == helped.db["green"]
    becomes(OUTSIDE, ask, helped, "app", "example.org", tcp=True)


@pytest.mark.every_docker
def test_names_resolve_during_and_after_a_restart_of_docker(helped):
    engine = helped.engine
    engine.run("app", "green")
    with connect(helped, "app") as sock:
        assert dnssite.look_up(sock, "example.org") == OUTSIDE
        engine.stop()
        try:
            assert dnssite.look_up(sock, "db") == helped.db["green"]
            assert dnssite.look_up(sock, "example.org") == ["SERVFAIL"]
        finally:
            engine.start("--live-restore")
        becomes(OUTSIDE, dnssite.look_up, sock, "example.org")


@pytest.mark.every_docker
def test_the_namespace_of_a_removed_container_is_released(helped):
    def sockets():
        daemon, helper = (
            len(os.listdir(f"/proc/{each.pid}/fd")) for each in (helped.host, helped.helpers[-1])
        )
        return [daemon - acceleration.programs(helped.host), helper]  # acceleration may start at any time

    helped.engine.run("first", "green")
    assert ask(helped, "first", "example.org") == OUTSIDE
    before = sockets()
    for number in range(5):
        helped.engine.run(f"app{number}", "green")
        assert ask(helped, f"app{number}", "example.org") == OUTSIDE
    helped.engine.well("rm", "-f", *(f"app{number}" for number in range(5)))
    wait_for("the sockets are closed", SOON_S, lambda: all(map(int.__le__, sockets(), before)))


@pytest.mark.remedy("docker-dns")
def test_a_firewall_in_a_container_is_reported_and_traced(helped):
    helped.engine.run("app", "green")
    nft = partial(
        subprocess.run,
        ["nsenter", f"--net={namespace(helped, 'app')}", "nft", "-f", "-"],
        text=True,
        check=True,
    )
    nft(input="table ip own { chain in { type filter hook input priority 0; policy drop; }; }")
    command = alarm(helped, r"cannot resolve the cluster's names \(app\).*: meshctl (trace .*)")[1]
    assert "app drops its queries to Docker's resolver" in helped.host.meshctl(*command.split()).stdout
    nft(input="delete table ip own")
    all_is_well(helped)


@pytest.mark.remedy("docker-dns")
@pytest.mark.every_docker
def test_without_the_helper_the_printed_command_changes_dockers_settings(bare):
    engine, host = bare.engine, bare.host
    use_resolvers(bare, STUB, FIRST)
    seen = bare.lab.mounts[engine.dir] = Path("/run/engine")
    engine.dir.chmod(0o755)
    engine.socket.chmod(0o666)
    host.configure(docker={"names": True, "socket": str(seen / "docker.sock")})
    restart(host)
    try:
        assert "meshctl docker dns" in host.meshctl("docker", "create", "green").stderr
        engine.run("app", "green")
        engine.run("worker", "back")
        engine.run("told", "back", "--dns", "169.254.53.53")
        forwards_internal = engine.version >= 26
        repairable = "app, worker" if forwards_internal else "app"
        command = alarm(bare, rf"cannot resolve the cluster's names \({repairable}\).*: (meshctl .*)")[1]
        assert ask(bare, "app", "db") == OUTSIDE
        host.run("sh", "-c", """mkdir -p /etc/docker; echo '{"debug": false}' >/etc/docker/daemon.json""")
        assert "systemctl restart docker" in host.run("sh", "-c", command).stdout
        written = json.loads(host.run("cat", "/etc/docker/daemon.json").stdout)
        assert (written["debug"], written["dns"][0]) == (False, FIRST)
        engine.stop()
        engine.start("--live-restore")
        engine.socket.chmod(0o666)
        engine.well("restart", "-t", "0", "app", "worker", "told")
        engine.run("other", "own")
        becomes(bare.db["green"], ask, bare, "app", "db")
        if not forwards_internal:
            alarm(bare, r"names \(told, worker\): .* connect the containers to a meshd network that is not")
            for container in ("told", "worker"):
                engine.well("network", "connect", "green", container)
        for container in ("told", "worker"):
            becomes(bare.db["back"], ask, bare, container, "only-back")
        assert ask(bare, "other", "example.org") == OUTSIDE
        all_is_well(bare)
    finally:
        host.run("rm", "-f", "/etc/docker/daemon.json")
        host.configure(docker={"names": False})
        del bare.lab.mounts[engine.dir]
        restart(host)
        engine.stop()
        engine.start("--live-restore")
