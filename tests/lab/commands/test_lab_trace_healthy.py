"""`meshctl trace` finds no fault on working paths between all kinds of endpoint, and claims only what it has seen."""

import itertools
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from typing import NamedTuple

import pytest

from meshctl.lab.host import SETTLE_S, Host, wait_for
from meshctl.lab.ping import Ping
from tests.support.advice import Operator
from tests.support.guests import Guest
from tests.support.lab_lanaddress import table
from tests.support.lab_services import Site
from tests.support.laptop import CONNECTED_S, laptop_on
from tests.support.sockets import SILENCE_S, Server, answers, ask

long = pytest.mark.long
PORT = 8000
SOURCES = ("container", "guest", "host", "client")
TARGETS = (*SOURCES, "service")
NOT_ON = {"blue": "client", "green": "host"}  # a network takes either attached hosts or clients
QUICK = ("blue", "guest", "service", "other_host", "busy")
WITH_PORT = ("--port", str(PORT))
CALL_EVERY_S = 0.02
BLAME = re.compile(r"WRONG|wrong:|warning:(?! \S+ could not trace all packets)|suspected|last seen")


class End(NamedTuple):
    kind: str
    host: Host
    name: str
    ip: str
    ns: str  # for a service, its first backend's


class Network:
    """Creates a network's endpoints on first use. All of them answer on PORT."""

    def __init__(self, operator, name):
        self.operator, self.name, self.hosts = operator, name, operator.lab.hosts
        self._ends = {}

    def end(self, kind, host, role):
        name = host.name if kind == "host" else f"{self.name}-{role}-{kind}-{host.name}"
        if name not in self._ends:
            self._ends[name] = End(kind, host, *getattr(self, f"_{kind}")(host, name))
            self.settle(host)
        return self._ends[name]

    def settle(self, owner):
        """Wait until both hosts have programmed a host's endpoints."""

        def ids(host):
            return {each["id"] for each in host.get("endpoints", host=owner.name)}

        wait_for("the endpoints to spread", SETTLE_S, lambda: ids(self.hosts[0]) == ids(self.hosts[1]))
        for host in self.hosts:
            host.wait_in_sync()

    def working_path(self, source_kind, target_kind, place):
        one, two = self.hosts
        source = self.end(source_kind, one, "from")
        target = self.end(target_kind, one if place == "same_host" else two, "to")
        wait_for("the path works", CONNECTED_S, lambda: answers(source.ns, target.ip, PORT))
        return source, target

    def _serve(self, ns, name):
        self.operator.stack.enter_context(closing(Server(ns, name)))

    def _container(self, host, name, *flags):
        made = self.operator.attach(host, name, *flags, network=self.name)
        return name, made.v4, made.ns

    def _guest(self, host, _name):
        guest = Guest(self.operator.lab, self.operator.stack).start(host, self.name)
        return guest.name, guest.v4, guest.ns

    def _host(self, host, name):
        self._serve(host.ns, name)
        return name, host.json("attach", self.name, "--host")["ips"][0].partition("/")[0], host.ns

    def _client(self, host, name):
        laptop = self.operator.stack.enter_context(laptop_on(self.operator.lab.id, self.operator.folder))
        config = host.meshctl("client", "add", self.name, name).stdout
        laptop.up(config)
        self._serve(laptop.ns, name)
        return name, re.search(r"Address = ([\d.]+)", config)[1], laptop.ns

    def _service(self, host, name):
        *_, ns = self._container(host, f"{name}-1", "--label", f"app={name}")
        site = Site(self.operator.lab, None, self.operator.stack)
        return name, site.create(self.name, name, ports=[str(PORT)], selector=[f"app={name}"])["ips"][0], ns


@pytest.fixture(scope="module")
def networks(tmp_path_factory):
    """The network blue, to which host1 is attached, and green, which has no hosts."""
    with ExitStack() as stack:
        operator = Operator(tmp_path_factory.mktemp("healthy"), stack)
        one, two = operator.hosts(2)
        one.json("network", "create", "green")
        two.wait_network("green")
        made = {name: Network(operator, name) for name in NOT_ON}
        made["blue"].end("host", one, "from")
        yield made


@contextmanager
def calling(source, target):
    """Keep the path busy with connections and pings, which look like the trace's own probes."""
    over = threading.Event()

    def call():
        while not over.wait(CALL_EVERY_S):
            ask(source.ns, target.ip, PORT, seconds=SILENCE_S)

    ping = Ping(source.ns, target.ip, every_ms=50)
    with ThreadPoolExecutor() as pool:
        calls = pool.submit(call)
        try:
            yield
        finally:
            over.set()
            ping.result()
    calls.result()


def trace(source, target, on, *options):
    to = target.ip if source.kind == "host" else target.name  # a lab's host cannot resolve the names
    return on.meshctl("trace", source.name, to, *options)


def misjudged(done, verdict):
    """Return a command's output if it blames something, or lacks the verdict."""
    if done.returncode or done.stderr or BLAME.search(done.stdout) or not re.search(verdict, done.stdout):
        return f"{done.stdout}{done.stderr}"
    return ""


def expected_verdict(source, on):
    if on is source.host and source.kind != "guest":
        return f"fine: {source.name} reaches "
    return "(?s)not tried: .*partly: nothing wrong was found .*, but .*no reply has confirmed that the path works"


def cases():
    places, loads = ("same_host", "other_host"), ("idle", "busy")
    for case in itertools.product(NOT_ON, SOURCES, TARGETS, places, loads):
        network, source, target, place, _ = case
        if NOT_ON[network] not in (source, target) and (source, target, place) != (
            "host",
            "host",
            "same_host",
        ):
            yield pytest.param(*case, marks=() if case == QUICK else long)


@pytest.mark.parametrize(("name", "source_kind", "target_kind", "place", "load"), [*cases()])
def test_working_path_has_no_fault(networks, name, source_kind, target_kind, place, load):
    network = networks[name]
    source, target = network.working_path(source_kind, target_kind, place)
    with calling(source, target) if load == "busy" else ExitStack(), ThreadPoolExecutor(5) as pool:
        runs = [
            (pool.submit(trace, source, target, on, *options), expected_verdict(source, on))
            for on in network.hosts
            for options in ((), WITH_PORT)
        ]
        if target.kind != "service" and place == "other_host":
            runs.append(
                (
                    pool.submit(source.host.meshctl, "ping", target.name),
                    "fine: |but a packet trace is incomplete",
                )
            )
        wrong = [text for run, verdict in runs if (text := misjudged(run.result(), verdict))]
    assert not wrong, "\n".join(wrong)


@contextmanager
def isolated(network, source):
    source.host.json("policy", "isolate", network.name, "--select", source.name)
    (isolation,) = source.host.json("policy", "ls", "--network", network.name)
    try:
        yield
    finally:
        source.host.json("policy", "rm", isolation["id"])


def dropping_invalid_packets(_network, source):
    drop = "type filter hook forward priority 0; ct state invalid drop;"
    return table(source.host.ns, f"table inet other {{ chain c {{ {drop} }}; }}")


@long
@pytest.mark.parametrize("stateful_filter", [isolated, dropping_invalid_packets])
def test_stateful_filter_on_the_sources_host_is_not_blamed_from_the_targets_host(networks, stateful_filter):
    network = networks["green"]
    source, target = network.working_path("container", "container", "other_host")
    with stateful_filter(network, source):
        for options in ((), WITH_PORT, WITH_PORT):
            done = trace(source, target, target.host, *options)
            assert not misjudged(done, expected_verdict(source, target.host))


@long
@pytest.mark.parametrize("target_kind", ["container", "service"])
@pytest.mark.parametrize("source_kind", SOURCES)
def test_rule_that_drops_an_applications_calls_is_named(networks, source_kind, target_kind):
    network = networks["green" if source_kind == "client" else "blue"]
    source, target = network.working_path(source_kind, target_kind, "other_host")
    drop = f"type filter hook forward priority 0; ip saddr {source.ip} tcp dport {PORT} drop;"
    with calling(source, target), table(target.host.ns, f"table bridge other {{ chain c {{ {drop} }}; }}"):
        # An accelerated network obeys a new rule only after a moment.
        wait_for("the rule to apply", SETTLE_S, lambda: not answers(source.ns, target.ip, PORT))
        for on in network.hosts:
            done = trace(source, target, on, *WITH_PORT)
            assert (done.returncode, "of table bridge other" in done.stdout) == (1, True), done.stdout


@long
def test_broken_backend_is_blamed_and_not_the_attached_host_that_forwards_the_others_answers(networks):
    network = networks["blue"]
    one, two = network.hosts
    source = network.end("container", one, "from")
    service = network.end("service", two, "half")
    drop = f"type filter hook input priority 0; ip saddr {source.ip} tcp dport {PORT} drop;"
    second = network.operator.attach(two, "second", "--label", f"app={service.name}")
    network.settle(two)
    for name, ns in (("second", second.ns), (f"{service.name}-1", service.ns)):
        with table(ns, f"table inet own {{ chain c {{ {drop} }}; }}"):
            done = trace(source, service, one)
        assert re.search(f"wrong: .*{name} sends no answer", done.stdout), done.stdout


@long
@pytest.mark.parametrize("target_kind", ["container", "guest", "host"])
def test_targets_own_firewall_is_blamed_without_probes_from_the_source(networks, target_kind):
    network = networks["blue"]
    source, target = network.working_path("guest", target_kind, "other_host")
    drop = f"type filter hook input priority 0; tcp dport {PORT} drop;"
    with table(target.ns, f"table inet own {{ chain c {{ {drop} }}; }}"):
        done = trace(source, target, source.host, *WITH_PORT)
    verdict = f"wrong: {target.name} does not answer its own host: a firewall in {target.name} "
    assert (done.returncode, verdict in done.stdout) == (1, True), done.stdout
