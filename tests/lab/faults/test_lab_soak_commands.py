"""Random commands for services, policy and names run on all hosts at once, during random faults.

After each round, all hosts must agree on a state that the acknowledged commands explain, and real connections
must pass or fail as that state says. In each round, all hosts also apply one file that creates a network.

MESHD_SEED chooses another run, and MESHD_SOAK_ROUNDS its length.
"""

import base64
import itertools
import os
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from typing import NamedTuple

import pytest

from meshctl.client import Client
from meshctl.errors import CommandError
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.support.faults import FAULTS, dropping
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, Server, ask, connect

ROUNDS = int(os.environ.get("MESHD_SOAK_ROUNDS", "100" if os.environ.get("MESHD_SOAK") == "1" else "5"))
SEED = int(os.environ.get("MESHD_SEED", "1"))
COMMANDS = 5  # for each host and round
FAULT_S = 6.0  # the longest that a fault lasts
SETTLES_S = 150.0

pytestmark = [pytest.mark.long, pytest.mark.timeout(600 + 120 * ROUNDS)]

APPS = ("web", "db", "client")
SERVICES = ("one", "two")
ADDRESSES = ("192.0.2.8", "192.0.2.9")
SHOP = """
version = 1
[network.shop]
isolate = [{ select = "app=APP" }]
allow = [{ from = "app=SOURCE", to = "app=APP" }]
service.NAME = { select = "app=APP", ports = ["80:8000"] }
"""
FRESH = """
version = 1
[network.fresh]
isolate = [{ select = "*" }]
allow = [{ from = "app=client", to = "www" }]
[network.fresh.service.www]
select = "app=web"
ports = ["80:8000"]
"""

State = dict[tuple[str, ...], object]
"""The definitions of the network shop and the static names. A service maps to its app, anything else to True."""


class Command(NamedTuple):
    """A request, and the values that it gives to keys of the State. None removes a key."""

    writes: State
    send: Callable[[Client], object]


def apply(client: Client, text: str) -> object:
    return client.post("apply", body={"content": base64.b64encode(text.encode()).decode(), "extra": "keep"})


def key_of(entry) -> tuple[str, ...]:
    ends = (entry["from"], entry["to"]) if entry["kind"] == "rule" else (entry["select"],)
    return (entry["kind"], *(end.removeprefix("app=") for end in ends))


def remove_entry(client: Client, key: tuple[str, ...]) -> None:
    for entry in client.get("policy", network="shop"):
        if key_of(entry) == key:
            client.delete("policy", "entries", entry["id"])


def random_command(rng: random.Random) -> Command:
    source, app = rng.sample(APPS, 2)
    name, ip, select = rng.choice(SERVICES), rng.choice(ADDRESSES), [f"app={app}"]
    rule, isolation, service, dns = ("rule", source, app), ("isolation", app), ("service", name), ("dns", ip)
    allow = {"network": "shop", "from": f"app={source}", "to": f"app={app}"}
    create = {"network": "shop", "name": name, "ports": ["80:8000"], "selector": select}
    file = SHOP.replace("SOURCE", source).replace("APP", app).replace("NAME", name)
    return rng.choice([
        Command({rule: True}, lambda c: c.post("policy", "rules", body=allow)),
        Command({rule: None}, lambda c: remove_entry(c, rule)),
        Command({isolation: True}, lambda c: c.post("policy", "isolations", body={"network": "shop", "select": select[0]})),
        Command({isolation: None}, lambda c: remove_entry(c, isolation)),
        Command({service: app}, lambda c: c.post("services", body=create)),
        Command({service: app}, lambda c: c.patch("services", f"shop/{name}", body={"selector": select})),
        Command({service: None}, lambda c: c.delete("services", f"shop/{name}")),
        Command({dns: True}, lambda c: c.post("dns", body={"name": "printer", "address": ip})),
        Command({dns: None}, lambda c: c.delete("dns", "printer", address=ip)),
        Command({rule: True, isolation: True, service: app}, lambda c: apply(c, file)),
    ])  # fmt: skip


def read_state(host: Host) -> State:
    state: State = {key_of(entry): True for entry in host.get("policy", network="shop")}
    for service in host.get("services", network="shop"):
        state["service", service["name"]] = service["selector"][0].removeprefix("app=")
    return state | {("dns", ip): True for record in host.get("dns") for ip in record["addresses"]}


Log = list[tuple[State, str]]
"""One host's commands in order: the writes of each, and its error, which is "" if it was acknowledged."""


def unexplained(before: State, logs: list[Log], after: State) -> dict[tuple[str, ...], set[object]]:
    """Return the keys whose new value no order of the commands explains, with the values that would do.

    Any host's last acknowledged write may win. A command that failed may have taken effect all the same.
    """
    wrong = {}
    for key in {*before, *after, *(key for log in logs for writes, _ in log for key in writes)}:
        possible, acknowledged = set(), False
        for log in logs:
            own = set()
            for writes, error in log:
                if key in writes:
                    own = (own if error else set()) | {writes[key]}
                    acknowledged |= not error
            possible |= own
        if not acknowledged:
            possible.add(before.get(key))
        if after.get(key) not in possible:
            wrong[key] = possible
    return wrong


class Container(NamedTuple):
    ns: str
    app: str
    ip: str


def reaches(source: Container, ip: str, port: int, seconds: float) -> str | None:
    """Return the app that answers a new connection, or None."""
    answer = ask(source.ns, ip, port, seconds=seconds)
    return answer[0] if isinstance(answer, tuple) else None


Flow = tuple[Container, str, int, str | None]
"""A caller, the address and port that it calls, and the app that must answer, if any."""


def shop_flows(state: State, containers: list[Container], vips: dict[str, str]) -> list[Flow]:
    def answer(source: Container, app: str) -> str | None:
        return app if ("isolation", app) not in state or ("rule", source.app, app) in state else None

    direct = [(a, b.ip, 8000, answer(a, b.app)) for a, b in itertools.permutations(containers, 2)]
    apps = {vip: str(state["service", name]) for name, vip in vips.items()}
    balanced = [(a, vip, 80, answer(a, app)) for a in containers for vip, app in apps.items() if app != a.app]
    return direct + balanced


def check_flows(flows: list[Flow]) -> None:
    wrong = []

    def behaves(flow: Flow) -> bool:
        return reaches(*flow[:3], 3.0 if flow[3] else SILENCE_S) == flow[3]

    def all_behave() -> bool:
        with ThreadPoolExecutor(8) as pool:
            wrong[:] = [flow for flow, ok in zip(flows, pool.map(behaves, flows), strict=True) if not ok]
        return not wrong

    with suppress(CommandError):
        wait_for("the connections to follow the policy", SETTLES_S, all_behave)
    assert not wrong


@contextmanager
def never_reached(caller: Container, vault: Container):
    """Keep calling an endpoint that no rule ever opens."""
    over, passed = threading.Event(), []

    def call() -> None:
        while not over.wait(0.05):
            with suppress(OSError), connect(caller.ns, vault.ip, 8000, seconds=SILENCE_S):
                passed.append(time.time())

    with ThreadPoolExecutor(1) as pool:
        calling = pool.submit(call)
        try:
            yield
        finally:
            over.set()
        calling.result()
    with promise("the policy lets no forbidden packet through"):
        assert not passed, "the policy failed open"


class Run:
    """The lab, its containers, and the state that the last round has left."""

    def __init__(self, lab: Lab, stack: ExitStack) -> None:
        self.lab, self.stack, self.hosts, self.rng = lab, stack, lab.hosts, random.Random(SEED)
        self.hosts[0].json("network", "create", "shop")
        self.hosts[0].json("policy", "isolate", "shop", "--select", "app=vault")
        self.settle()
        placed = zip(itertools.cycle(self.hosts), (*APPS, "db", "web"))
        self.containers = [self.attach(host, "shop", self.serving(app), app) for host, app in placed]
        self.vault = self.attach(self.hosts[-1], "shop", self.serving("vault"), "vault")
        self.spare = {app: self.serving(app) for app in ("web", "client")}
        self.state = read_state(self.hosts[0])

    def serving(self, app: str) -> str:
        ns = self.lab.container(f"{app}{self.rng.randrange(10**6)}")
        self.stack.enter_context(closing(Server(ns, app)))
        return ns

    def attach(self, host: Host, network: str, ns: str, app: str) -> Container:
        made = host.json("attach", network, "--netns", ns, "--label", f"app={app}")
        return Container(ns, app, made["ips"][0].partition("/")[0])

    def settle(self) -> None:
        for host in self.hosts:
            wait_for(
                f"{host.name} to see all hosts", SETTLES_S,
                lambda h=host: [m["state"] for m in h.get("members")] == ["alive"] * len(self.hosts),
            )  # fmt: skip

        def agree() -> bool:
            twins = [each for each in self.hosts[0].get("networks") if "~" in each["name"]]
            return not twins and len({host.status()["digest"] for host in self.hosts}) == 1

        wait_for("one state without twins", SETTLES_S, agree)

    def operate(self, host: Host, commands: list[tuple[float, Command]], user: Host) -> tuple[Log, str]:
        """Run one host's part of a round. Return its log, and the error of applying FRESH, if any."""
        client = Client(str(host.socket), timeout_s=600)

        def attempt(send: Callable[[Client], object]) -> str:
            try:
                send(client)
            except CommandError as error:
                return str(error) or "failed"
            return ""

        error = attempt(lambda c: apply(c, FRESH))
        if host is user and not error:
            host.meshctl("attach", "fresh", "--netns", self.spare["web"], "--label", "app=web")
        log = []
        for pause, command in commands:
            time.sleep(pause)
            log.append((command.writes, attempt(command.send)))
        return log, error

    def round(self, fault_name: str) -> None:
        rng, fault = self.rng, ALL_FAULTS[fault_name]
        victim, user, lasts = rng.choice(self.hosts), rng.choice(self.hosts), rng.uniform(0, FAULT_S)
        head_start = rng.choice((0, rng.uniform(0, 0.5)))
        scripts = [
            [(rng.uniform(0, lasts / COMMANDS), random_command(rng)) for _ in range(COMMANDS)]
            for _ in self.hosts
        ]
        print(f"{fault_name} on {victim.name} for {lasts:.1f} s; {user.name} uses the new network")
        with ThreadPoolExecutor() as pool, ExitStack() as during:
            if not head_start or fault_name == "partition":
                during.enter_context(fault(victim))
                fault = nullcontext
            running = pool.map(self.operate, self.hosts, scripts, itertools.repeat(user))
            time.sleep(head_start)
            during.enter_context(fault(victim))
            time.sleep(lasts)
        logs, errors = zip(*running, strict=True)
        for host, log, error in zip(self.hosts, logs, errors, strict=True):
            print(f"  {host.name}: {error or 'applied'}", *log, sep="\n    ")
        assert not (any(errors) if fault_name == "none" else all(errors))
        self.settle()
        self.check_shop([*logs])
        self.check_fresh(user)

    def check_shop(self, logs: list[Log]) -> None:
        states = [read_state(host) for host in self.hosts]
        assert states == states[:1] * len(states)
        assert not unexplained(self.state, logs, states[0]), states[0]
        self.state = states[0]
        vips = {each["name"]: each["ips"][0] for each in self.hosts[0].get("services", network="shop")}
        check_flows(shop_flows(self.state, self.containers, vips))

    def check_fresh(self, user: Host) -> None:
        """Check the network that all hosts have applied. Then remove it, so that the next round recreates it."""
        other = self.hosts[self.hosts.index(user) - 1]
        assert apply(Client(str(other.socket), timeout_s=600), FRESH)[1]["changes"] == []
        web = self.attach(user, "fresh", self.spare["web"], "web")
        client = self.attach(other, "fresh", self.spare["client"], "client")
        vip = other.get("services", "fresh/www")["ips"][0]
        check_flows([(client, vip, 80, "web"), (web, client.ip, 8000, None)])
        user.json("detach", "fresh", "--netns", web.ns)
        other.json("detach", "fresh", "--netns", client.ns)
        self.settle()
        user.json("network", "rm", "fresh")
        self.settle()


@contextmanager
def partitioned(host: Host):
    """Cut a host off, and wait until it has noticed. Short cuts only make commands wait."""
    with dropping(
        "meta l4proto { tcp, udp } th dport 7947 drop; meta l4proto { tcp, udp } th sport 7947 drop"
    )(host):
        wait_for(
            f"{host.name} to be alone", SETTLES_S,
            lambda: [m["state"] for m in host.get("members")].count("failed") == len(host.get("members")) - 1,
        )  # fmt: skip
        yield


ALL_FAULTS = {**FAULTS, "none": nullcontext, "partition": partitioned}


def test_the_model_notices_a_lost_write_and_a_revived_value():
    rule = ("rule", "web", "db")
    added, removed, failed = ({rule: True}, ""), ({rule: None}, ""), ({rule: None}, "timed out")
    assert unexplained({}, [[added], []], {}) == {rule: {True}}
    assert unexplained({}, [[added, removed]], {rule: True}) == {rule: {None}}
    assert unexplained({}, [[]], {rule: True}) == {rule: {None}}
    assert unexplained({}, [[added], [removed]], {}) == unexplained({}, [[added, failed]], {}) == {}


def test_after_concurrent_commands_and_faults_the_acknowledged_state_is_in_force(tmp_path):
    print(f"seed {SEED}")
    with ExitStack() as stack:
        lab = Lab.up(3, tmp_path / "lab")
        stack.callback(lab.down)
        run = Run(lab, stack)
        faults = ["none", "partition", *run.rng.choices([*sorted(ALL_FAULTS), *["partition"] * 3], k=ROUNDS)]
        with never_reached(run.containers[0], run.vault):
            for fault in faults[:ROUNDS]:
                run.round(fault)
