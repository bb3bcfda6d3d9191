"""Health checks, draining and the names of services, with real daemons and HTTP servers."""

import json
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress

import pytest

from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, wait_for
from tests.lab.labtools import long_except, lose_state
from tests.support.certificates import expired_certificate
from tests.support.lab_services import site_in
from tests.support.published import server_in
from tests.support.sockets import ask, socket_in

SERVER = """
import http.server, socket, time
class Handler(http.server.BaseHTTPRequestHandler):
    status = 200
    def do_GET(self):
        if self.path in ("/200", "/503"):
            Handler.status = int(self.path[1:])
        time.sleep(0.02 * (self.path == "/"))  # so that requests are in flight when it is stopped
        self.send_response(Handler.status if self.path == "/ready" else 200)
        self.end_headers()
        self.wfile.write(b"NAME")
    def log_message(self, *_):
        pass
class Server(http.server.socketserver.ThreadingTCPServer):
    address_family, daemon_threads, request_queue_size = socket.AF_INET6, True, 64
server = Server(("::", 8000), Handler)
print("ready", flush=True)
server.serve_forever()
"""
"""Answers with its name. GET /503 makes /ready fail, and GET /200 repairs it. SIGTERM ends it at once."""

TLS_SERVER = """
import http.server, socket, ssl
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.headers["Host"] == "shop.example" else 400)
        self.end_headers()
        self.wfile.write(b"secure")
    def log_message(self, *_):
        pass
class Server(http.server.socketserver.ThreadingTCPServer):
    address_family, daemon_threads = socket.AF_INET6, True
server, context = Server(("::", 8000), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("CERTIFICATE")
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
print("ready", flush=True)
server.serve_forever()
"""
"""Serves HTTPS, and refuses every host name but shop.example."""

LOAD = """
import collections, http.client, json, select, sys, threading, time
seen, done = collections.Counter(), threading.Event()
def ask():
    while not done.is_set():
        try:
            connection = http.client.HTTPConnection(sys.argv[1], timeout=20)
            connection.request("GET", "/")
            answer = connection.getresponse().read().decode() or "empty"
        except Exception as error:
            answer = type(error).__name__
            time.sleep(0.02)
        with lock:
            seen[answer] += 1
lock, threads = threading.Lock(), [threading.Thread(target=ask) for _ in range(3)]
[thread.start() for thread in threads]
select.select([sys.stdin], [], [], 240)
done.set()
[thread.join() for thread in threads]
print(json.dumps(seen))
"""
"""Sends requests until its standard input closes, and prints how often it got each answer or error."""

HOLD = """
import socket, sys
connection = socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=20)
print("open", flush=True)
sys.stdin.read()
connection.sendall(b"GET / HTTP/1.0\\r\\n\\r\\n")
print(connection.makefile().read().split()[-1])
"""


@pytest.fixture
def site(lab3, attach):
    with site_in(lab3, attach) as made:
        yield made


@pytest.fixture
def backend(attach):
    """Attach an endpoint with the label app=web, and run the server in it."""
    with ExitStack() as stack:

        def start(host, network):
            endpoint = attach(host, network, "--label", "app=web")
            stack.enter_context(server_in(endpoint.ns, SERVER.replace("NAME", endpoint.name)))
            return endpoint

        yield start


def inside(endpoint, *command):
    return ["ip", "netns", "exec", endpoint.ns, *command]


def curl(endpoint, *urls):
    command = inside(endpoint, "curl", "-gsS", "--noproxy", "*", "-m", "20", "-w", r"\n", *urls)
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()


def set_status(endpoint, status):
    curl(endpoint, f"http://{endpoint.v4 or f'[{endpoint.v6}]'}:8000/{status}")


def wait_states(host, service, **wanted):
    def so():
        return {b["endpoint"]: b["state"] for b in host.get("services", service["id"])["backends"]} == wanted

    wait_for(f"{host.name} sees {wanted}", SETTLE_S, so)
    host.wait_in_sync()


KINDS = (
    "--ipv6", "--internal", "-d bridge", "--host-access", "--opt default-route=no", "--subnet fd00:7::/64",
    "--subnet fd00:8::/64 --internal", "--subnet fd00:9::/64 --host-access",
)  # fmt: skip


@pytest.mark.parametrize("flags", long_except(KINDS, "--ipv6"))
def test_a_check_reaches_its_backend_on_every_kind_of_network(lab3, new_network, site, backend, flags):
    host, network = lab3.hosts[0], new_network(*flags.split())
    web = backend(host, network)
    service = site.create(network)
    site.update(service, check="http:/ready")  # only now, so that no check precedes the service's rules
    wait_states(host, service, **{web.name: "ready"})


@pytest.mark.long
@pytest.mark.parametrize("flags", ["--ipv6", "--ipv6 --internal", "--ipv6 -d bridge", "--ipv6 --host-access"])
def test_both_families_of_an_isolated_backend_pass(lab3, new_network, attach, site, backend, flags):
    host, network = lab3.hosts[0], new_network(*flags.split())
    web, client = backend(host, network), attach(host, network)
    host.json("policy", "isolate", network, "--select", "app=web", "--ingress", "--egress")
    host.json("policy", "allow", network, "--from", client.name, "--to", "app=web")
    service = site.create(network, check="http:/ready successes=3")
    wait_states(host, service, **{web.name: "ready"})
    urls = [f"http://{service['ips'][0]}/", f"http://[{service['ips'][1]}]/"]
    wait_for("both pass", SETTLE_S, lambda: not host.get("services", service["id"])["backends"][0]["reason"])
    host.wait_in_sync()
    assert curl(client, *urls) == [web.name] * 2


def test_isolated_backend_gets_calls_once_it_listens_and_accepts_no_probe(
    lab3, overlay, attach, site, backend
):
    first, second, _ = lab3.hosts
    old, caller = backend(first, overlay), attach(first, overlay)
    service = site.create(overlay, ports=["80:8000"])
    first.json("policy", "isolate", overlay, "--select", "app=web", "--ingress", "--egress")
    first.json("policy", "allow", overlay, "--from", caller.name, "--to", "web")
    new = attach(second, overlay, "--label", "app=web")
    wait_states(first, service, **{old.name: "ready", new.name: "unhealthy"})
    assert curl(caller, *[f"http://{service['ips'][0]}/"] * 10) == [old.name] * 10
    with socket_in(new.ns, new.v4) as listener:
        listener.bind(("", 8000))
        listener.listen()
        wait_states(first, service, **{old.name: "ready", new.name: "ready"})
        listener.settimeout(1.5)
        with pytest.raises(TimeoutError):
            listener.accept()
    assert second.get("policy", "denied")["flows"] == []


@pytest.mark.long
def test_the_check_options_are_set_and_changed_one_by_one(lab3, overlay, site, backend):
    first, second, _ = lab3.hosts
    web = backend(second, overlay)
    service = site.create(overlay, check="https:/ready")
    wait_states(first, service, **{web.name: "unhealthy"})
    for flags, check in (
        ("--check-host a.example --check-timeout 2500ms", "https:/ready host=a.example timeout=2.5s"),
        ("--check http:/ready --check-failures 3", "http:/ready host=a.example timeout=2.5s failures=3"),
        ("--check tcp --check-timeout 1s", "tcp failures=3"),
    ):
        assert first.json("service", "update", service["id"], *flags.split())["check"] == check
    wait_states(first, service, **{web.name: "ready"})


@pytest.mark.long
def test_an_isolated_https_backend_is_used_once_the_check_names_its_host(
    lab3, overlay, attach, site, tmp_path
):
    first, second, _ = lab3.hosts
    caller, web = attach(first, overlay), attach(second, overlay, "--label", "app=web")
    with server_in(web.ns, TLS_SERVER.replace("CERTIFICATE", str(expired_certificate(tmp_path)))):
        service = site.create(overlay, check="https:/up timeout=5s interval=0.2s successes=3")
        first.json("policy", "isolate", overlay, "--select", "app=web", "--ingress", "--egress")
        first.json("policy", "allow", overlay, "--from", caller.name, "--to", "web")
        wait_for(
            "the reason", SETTLE_S, lambda: "status 400" in first.meshctl("trace", caller.name, "web").stdout
        )
        assert {ask(caller.ns, ip, 80) for ip in service["ips"]} == {"ConnectionRefusedError"}
        first.json("service", "update", service["id"], "--check-host", "shop.example")
        wait_states(first, service, **{web.name: "ready"})
        for ip in (service["ips"][0], f"[{service['ips'][1]}]"):
            wait_for(
                "the family to pass",
                SETTLE_S,
                lambda ip=ip: ask(caller.ns, ip.strip("[]"), 80) != "ConnectionRefusedError",
            )
            assert curl(caller, "-k", "-H", "Host: shop.example", f"https://{ip}:80/") == ["secure"]


@pytest.mark.long
@pytest.mark.parametrize("flags", ["--ipv6", "--internal"])
def test_a_check_reaches_a_backend_that_a_policy_isolates(lab3, new_network, site, backend, flags):
    host, network = lab3.hosts[0], new_network(flags)
    web = backend(host, network)
    host.json("policy", "isolate", network, "--ingress", "--egress")
    wait_states(host, site.create(network, check="http:/ready"), **{web.name: "ready"})


@pytest.mark.long
def test_checks_of_a_server_that_greets_or_closes_late_are_not_denied(lab3, overlay, attach, site):
    host = lab3.hosts[0]
    db = attach(host, overlay, "--label", "app=web")
    host.json("policy", "isolate", overlay)
    with socket_in(db.ns, db.v4) as listener:
        listener.bind(("", 8000))
        listener.listen()
        listener.settimeout(SETTLE_S)
        site.create(overlay, check="tcp")
        for greeting in (b"hello", b""):
            with listener.accept()[0] as connection, suppress(ConnectionError):
                time.sleep(0.1)
                connection.sendall(greeting)
        assert host.get("policy", "denied")["flows"] == []


@pytest.mark.long
def test_a_sick_backend_gets_no_connections_and_trace_says_why(lab3, overlay, attach, site, backend):
    first, second, third = lab3.hosts
    well, sick, client = backend(first, overlay), backend(second, overlay), attach(third, overlay)
    service = site.create(overlay, check="http:/ready")
    urls = [f"http://{service['ips'][0]}/"] * 24
    wait_states(third, service, **{well.name: "ready", sick.name: "ready"})
    assert set(curl(client, *urls)) == {well.name, sick.name}

    set_status(sick, 503)
    wait_states(third, service, **{well.name: "ready", sick.name: "unhealthy"})
    assert set(curl(client, *urls)) == {well.name}
    traced = third.meshctl("trace", client.name, "web")
    assert traced.returncode == 0, traced.stdout + traced.stderr
    assert "(GET /ready returns status 503)" in traced.stdout
    assert f"{client.name} reaches service web port 80" in traced.stdout

    names = ("web", "all.web", f"web.{overlay}.mesh.internal")
    found = third.meshctl(
        "run", overlay, "--", "sh", "-c", f"getent ahostsv4 {' '.join(names)} | grep STREAM"
    )
    assert [line.split()[0] for line in found.stdout.splitlines()] == [
        service["ips"][0], well.v4, service["ips"][0]
    ]  # fmt: skip

    set_status(well, 503)
    wait_for("status reports it", SETTLE_S, lambda: "no ready backend" in " ".join(third.status()["health"]))
    assert third.meshctl("trace", client.name, "web").returncode == 1
    set_status(sick, 200)
    wait_states(third, service, **{well.name: "unhealthy", sick.name: "ready"})
    assert set(curl(client, *urls)) == {sick.name}


@contextmanager
def started(*command):
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.long
def test_a_drained_backend_keeps_its_connections_and_wait_waits_for_them(
    lab3, overlay, attach, site, backend
):
    first, second, third = lab3.hosts
    old, client = backend(first, overlay), attach(second, overlay)
    service = site.create(overlay)
    with started(*inside(client, sys.executable, "-c", HOLD, service["ips"][0], "80")) as holder:
        assert holder.stdout.readline() == "open\n"
        new = backend(third, overlay)
        done = third.meshctl("endpoint", "drain", old.name, "--wait", "--timeout", "0.5s")
        assert (done.returncode, "open connections: 1" in done.stderr) == (1, True), done.stderr
        assert set(curl(client, *[f"http://{service['ips'][0]}/"] * 16)) == {new.name}
        assert holder.communicate(timeout=30)[0].strip() == old.name
    assert third.meshctl("endpoint", "drain", old.name, "--wait").returncode == 0
    assert second.meshctl("endpoint", "ls", "--filter", "state=draining", "-q").stdout.split() == [
        old.endpoint["id"]
    ]
    assert second.json("endpoint", "undrain", old.name)["draining"] is False
    wait_states(second, service, **{old.name: "ready", new.name: "ready"})


@pytest.mark.long
def test_wait_counts_connections_that_enter_at_a_host_without_endpoints(lab3, overlay, site, backend):
    first, second, _ = lab3.hosts
    web = backend(first, overlay)
    site.create(overlay, published=["8080:80"])
    from_lan = ("ip", "netns", "exec", wires.lan_namespace(lab3.id))
    with started(*from_lan, sys.executable, "-c", HOLD, second.address, "8080") as holder:
        assert holder.stdout.readline() == "open\n"
        assert first.get("endpoints", "connections", web.endpoint["id"]) == {"open": 1, "unanswered": []}


@pytest.mark.long
def test_a_rolling_update_of_processes_loses_no_request(lab3, overlay, attach, site):
    watcher, client = lab3.hosts[2], attach(lab3.hosts[2], overlay)
    service = site.create(overlay, check="tcp")
    with ExitStack() as stack:
        running = {}

        def start(name, host):
            command = ("meshctl", "run", overlay, "--name", name, "--label", "app=web", "--", sys.executable)
            argv = host.argv(*command, "-c", SERVER.replace("NAME", name))
            running[name] = stack.enter_context(
                subprocess.Popen(argv, env=host.environment(), stdout=subprocess.DEVNULL)
            )
            stack.callback(running[name].terminate)
            wait_states(watcher, service, **dict.fromkeys(running, "ready"))

        for number, host in enumerate(lab3.hosts):
            start(f"old{number}", host)
        load = stack.enter_context(started(*inside(client, sys.executable, "-c", LOAD, service["ips"][0])))
        for number, host in enumerate(lab3.hosts):
            start(f"new{number}", host)
            old = running.pop(f"old{number}")
            old.terminate()
            assert old.wait(30) == 128 + signal.SIGTERM
        seen = json.loads(load.communicate(timeout=60)[0])
    assert [answer for answer in seen if answer[:3] not in ("old", "new")] == [], seen
    assert {"old2", "new0"} <= seen.keys()


@pytest.mark.long
def test_labels_and_draining_survive_lost_state_and_checks_resume(lab3, overlay, site, backend):
    first, second, _ = lab3.hosts
    drained, checked = backend(second, overlay), backend(second, overlay)
    service = site.create(overlay, check="http:/ready")
    first.json("endpoint", "drain", drained.name)
    wait_states(first, service, **{drained.name: "draining", checked.name: "ready"})
    second.kill()
    lose_state(second)
    set_status(checked, 503)
    second.start()
    wait_states(first, service, **{drained.name: "draining", checked.name: "unhealthy"})
