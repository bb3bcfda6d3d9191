"""``make demo``: a step-by-step tour of meshd on one machine. It exits 0 only if every step succeeds.

Each step prints the commands as an operator would type them, their results, and how long it took.
"""

import contextlib
import itertools
import secrets
import shlex
import signal
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from meshctl.errors import CommandError, Failed
from meshctl.lab import privileges, tcp, wires
from meshctl.lab.cluster import Lab
from meshctl.lab.daemon import tail
from meshctl.lab.files import ROOT
from meshctl.lab.host import Host, wait_for
from meshctl.lab.ping import Ping, Pings, ping
from meshctl.namespaces.process import EXIT_SIGNAL, signals_raised
from meshctl.output import StdoutClosed, write

PINGS = 3
PING_EVERY_MS = 10
CALLS = 24  # connections made to a service; enough for both backends to receive some
DROPPED_S = 0.3  # timeout for a connection that the policy is expected to drop
LOG_LINES = 500  # how much of a log is searched for a traceback
REPAIR_S = 10.0
VERDICT_S = 20.0  # timeout for detecting a failure; a dead daemon is normally detected in 2 to 6 s
BOLD, GREEN, RED, DIM, PLAIN = "\033[1m", "\033[32m", "\033[31m", "\033[2m", "\033[0m"


class Narrator:
    """Prints numbered steps to standard output, in colour if it is a terminal."""

    def __init__(self) -> None:
        self.step_number = 0
        self.colours = sys.stdout.isatty()

    def say(self, text: str, colour: str = "") -> None:
        """Print a line at once."""
        write(f"{colour}{text}{PLAIN}\n" if colour and self.colours else f"{text}\n")

    def show_result(self, text: str) -> None:
        """Show a result."""
        self.say(f"   {text}")

    def show_command(self, line: str, host: str = "") -> None:
        """Show a line at a root prompt."""
        self.say(f"   {host}# {line}", DIM)

    @contextlib.contextmanager
    def step(self, title: str) -> Iterator[None]:
        """Print a step's title, run the block, and print how long it took."""
        self.step_number += 1
        self.say(f"{self.step_number}. {title}", BOLD)
        began = time.monotonic()
        yield
        self.say(f"   ok, {_ms_since(began)}", GREEN)


def _ms_since(began: float) -> str:
    return f"{(time.monotonic() - began) * 1000:.0f} ms"


def expect(held: bool, what: str) -> None:
    """Raise Failed unless ``held`` is true. ``what`` describes the expectation."""
    if not held:
        raise Failed(f"expected: {what}")


class Demo:
    """The demo's steps, which share the lab and the results of earlier steps."""

    def __init__(self, story: Narrator, lab: Lab) -> None:
        self.story = story
        self.lab = lab
        self.first, self.second, self.third = lab.hosts
        self.containers: dict[str, str] = {}
        self.addresses: dict[str, list[str]] = {}
        self.endpoints: dict[str, dict[str, Any]] = {}

    def meshctl(self, host: Host, *args: str) -> Any:
        """Show and run a meshctl command."""
        self.story.show_command(shlex.join(["meshctl", *args]), host.name)
        return host.json(*args)

    def attach(self, host: Host, network: str, name: str, *flags: str) -> None:
        """Create a container's namespace and attach it."""
        self.containers[name] = self.lab.container(name)
        path = f"/run/netns/{self.containers[name]}"
        endpoint = self.meshctl(host, "attach", network, "--netns", path, "--name", name, *flags)
        self.endpoints[name] = endpoint
        self.addresses[name] = [ip.partition("/")[0] for ip in endpoint["ips"]]
        self.story.show_result(f"{name}: {', '.join(endpoint['ips'])}, {endpoint['mac']}")

    def ping_all(self, *names: str) -> None:
        """Ping each pair of containers in both directions, over IPv4 and IPv6. No packet may be lost."""
        pairs = [(a, b, ip) for a, b in itertools.permutations(names, 2) for ip in self.addresses[b]]
        running = [Ping(self.containers[a], ip, count=PINGS, every_ms=PING_EVERY_MS) for a, _, ip in pairs]
        results = [each.result() for each in running]
        for (a, b, ip), result in zip(pairs, results, strict=True):
            self.expect_none_lost(result, f"from {a} to {b} ({ip})")
        mean = sum(result.mean_ms for result in results) / len(results)
        sent = sum(result.sent for result in results)
        ways = f"{len(pairs)} paths between {', '.join(names)}"
        self.story.show_result(f"{ways}: {sent} sent, 0 lost, mean {mean:.2f} ms")

    def expect_none_lost(self, result: Pings, where: str) -> None:
        """Raise Failed if a ping was lost."""
        expect(result.lost == 0, f"no ping lost {where}, but {result.lost} of {result.sent} were")

    def expect_in_sync(self, *hosts: Host) -> None:
        """Raise Failed if `meshctl diff` finds a difference on any of these hosts."""
        for host in hosts:
            host.wait_in_sync()
            expect(host.json("diff")["in_sync"], f"meshctl diff finds nothing on {host.name}")
        names = ", ".join(host.name for host in hosts)
        self.story.show_result(f"meshctl diff on {names}: nothing missing, nothing stale")

    def members(self) -> None:
        """Every host knows the other members."""
        found = self.meshctl(self.first, "members")
        for member in found:
            self.story.show_result(
                f"{member['name']}  {member['address']}:{member['port']}  {member['state']}"
            )
        expect([m["state"] for m in found] == ["alive"] * 3, "three hosts alive")

    def overlay(self) -> None:
        """Create a dual-stack overlay network with an endpoint on each host."""
        self.meshctl(self.first, "network", "create", "blue", "--ipv6")
        for host in self.lab.hosts:
            host.wait_network("blue")
        for host, name in zip(self.lab.hosts, ("web", "db", "cache"), strict=True):
            self.attach(host, "blue", name)
        began = time.monotonic()
        for host in self.lab.hosts:
            host.wait_rows(*(endpoint["mac"] for endpoint in self.endpoints.values()))
        self.story.show_result(
            f"every host's kernel has the FDB entries of all endpoints after {_ms_since(began)}"
        )

    def entries(self) -> None:
        """From the gossip, host1 has built FDB and neighbour entries that lead to the other hosts."""
        command = ("network", "fdb", "blue")
        entries = self.meshctl(self.first, *command)
        for line in self.first.meshctl(*command).stdout.splitlines():
            self.story.show_result(line)
        expect(all(entry["state"] == "ok" for entry in entries), "every entry is ok")
        tunnels = {entry["name"]: entry["tunnel"] for entry in entries if entry["entry"] == "vxlan"}
        expected = {"db": self.second.address, "cache": self.third.address}
        expect(tunnels == expected, f"the VXLAN device's entries are {expected}, not {tunnels}")

    def reach(self) -> None:
        """The endpoints reach each other as if they shared a switch, without losing the first packet."""
        self.ping_all("web", "db", "cache")
        self.expect_in_sync(*self.lab.hosts)

    def run_command(self) -> None:
        """A process joins the network while it runs, and finds the other endpoints by name."""
        for name in self.containers:
            command = ("meshctl", "run", "blue", "--", "ping", "-c", "1", name)
            self.story.show_command(shlex.join(command), self.third.name)
            done = self.third.run(*command)
            expect(done.returncode == 0, f"the process reaches {name}, but: {done.stdout}{done.stderr}")
            self.story.show_result(next(line for line in done.stdout.splitlines() if "bytes from" in line))
        names = {endpoint["name"] for endpoint in self.third.json("endpoint", "ls", "--network", "blue")}
        expect(names == set(self.containers), f"the processes' endpoints are removed, but found {names}")
        self.story.show_result(
            f"the processes exited and their endpoints were removed; {', '.join(sorted(names))} remain"
        )

    def service(self) -> None:
        """A service balances connections over its healthy backends, and publishes a port on every host."""
        lan = wires.lan_namespace(self.lab.id)
        outsider = wires.address(wires.GATEWAY_NUMBER)
        with contextlib.ExitStack() as stack:
            servers = {}
            for host, name in ((self.first, "shop1"), (self.second, "shop2")):
                self.attach(host, "blue", name, "--label", "app=shop")
                servers[name] = stack.enter_context(tcp.Server(self.containers[name], name, 8000))
            settings = ("--select", "app=shop", "--port", "80:8000", "--publish", "8080:80", "--check", "tcp")
            address = self.meshctl(self.first, "service", "create", "blue", "shop", *settings)["ips"][0]
            from_cache = ("cache", self.containers["cache"], self.addresses["cache"][0], f"{address}:80")
            self.wait_for_backends(shop1="ready", shop2="ready")
            self.expect_answers(*from_cache, "shop1", "shop2")
            self.expect_answers("the LAN", lan, outsider, f"{self.third.address}:8080", "shop1", "shop2")
            self.meshctl(self.third, "endpoint", "drain", "shop1", "--wait")
            self.expect_answers(*from_cache, "shop2")
            self.meshctl(self.third, "endpoint", "undrain", "shop1")
            servers["shop2"].close()
            self.story.show_result("shop2's server stops")
            self.wait_for_backends(shop1="ready", shop2="unhealthy")
            self.expect_answers(*from_cache, "shop1")
            self.meshctl(self.first, "service", "rm", "shop")

    def wait_for_backends(self, **states: str) -> None:
        """Wait until all hosts see the backends of the only service in these states, and have acted on it."""

        def sees(host: Host) -> bool:
            backends = [backend for service in host.get("services") for backend in service["backends"]]
            return {backend["endpoint"]: backend["state"] for backend in backends} == states

        began = time.monotonic()
        shown = ", ".join(f"{name} is {state}" for name, state in states.items())
        wait_for(shown, VERDICT_S, lambda: all(map(sees, self.lab.hosts)))
        self.story.show_result(f"after {_ms_since(began)}, on every host: {shown}")
        for host in self.lab.hosts:
            host.wait_in_sync()

    def expect_answers(self, caller: str, namespace: str, source: str, target: str, *backends: str) -> None:
        """Call a service. Exactly these backends must answer, and see the caller's address ``source``."""
        address, _, port = target.partition(":")
        seen = tcp.call(namespace, address, int(port), CALLS)
        expect(
            seen.keys() == {f"{name} {source}" for name in backends}, f"{backends} answer, not {dict(seen)}"
        )
        shares = ", ".join(f"{seen[f'{name} {source}']} by {name}" for name in backends)
        self.story.show_result(
            f"{caller} calls {target} {CALLS} times: answered {shares}; source address {source}"
        )

    def policy(self) -> None:
        """The database is isolated: web reaches it, and cache does not."""
        address = self.addresses["db"][0]
        with tcp.Server(self.containers["db"], "db", 5432):
            rule = ("--from", "web", "--to", "db", "--port", "5432")
            entries = self.meshctl(self.first, "policy", "allow", "blue", *rule)["entries"]
            entries += self.meshctl(self.first, "policy", "isolate", "blue", "--select", "db")["entries"]
            self.expect_answers(
                "web", self.containers["web"], self.addresses["web"][0], f"{address}:5432", "db"
            )
            seen = tcp.call(self.containers["cache"], address, 5432, 1, DROPPED_S)
            expect([*seen] == ["error: timed out"], f"cache gets no answer from db, not {dict(seen)}")
            self.story.show_result(f"cache calls {address}:5432: no answer")
        flows = self.meshctl(self.third, "policy", "denied")
        expect([flow["from"] for flow in flows] == ["cache"], f"only cache was denied, not {flows}")
        self.story.show_result("{from} to {to}, {port}: {verdict} on {host}".format_map(flows[0]))
        self.meshctl(self.first, "policy", "rm", *(entry["id"][:8] for entry in reversed(entries)))

    def bridge(self) -> None:
        """A bridge network on host1, with access to the outside."""
        self.meshctl(self.first, "network", "create", "local", "-d", "bridge")
        gateway = self.first.json("network", "inspect", "local")["gateways"][0]
        for name in ("left", "right"):
            self.attach(self.first, "local", name)
        self.ping_all("left", "right")
        for what, ip in (("the gateway", gateway), ("the outside", wires.address(wires.GATEWAY_NUMBER))):
            result = ping(self.containers["left"], ip, count=PINGS, every_ms=PING_EVERY_MS)
            self.expect_none_lost(result, f"from left to {what} {ip}")
            self.story.show_result(f"left to {what} {ip}: {result.sent} sent, 0 lost")

    def repair(self) -> None:
        """meshd restores kernel objects that are deleted by hand."""
        vxlan = f"mv{self.first.json('network', 'inspect', 'blue')['id'][:8]}"
        mac = str(self.endpoints["db"]["mac"])

        def row_is_there() -> bool:
            rows = self.first.run("bridge", "fdb", "show", "dev", vxlan).stdout.splitlines()
            return any(row.startswith(mac) and " self " in f"{row} " for row in rows)

        self.repaired(
            "the FDB entry for db", ("bridge", "fdb", "del", mac, "dev", vxlan, "self"), row_is_there
        )
        self.repaired("the VXLAN device", ("ip", "link", "delete", vxlan), row_is_there)
        self.expect_in_sync(*self.lab.hosts)
        self.ping_all("web", "db", "cache")

    def repaired(self, what: str, command: tuple[str, ...], is_back: Callable[[], bool]) -> None:
        """Run a command that deletes a kernel object, and wait for the repair and its event."""

        def repairs() -> int:
            return sum(event["kind"] == "kernel-repaired" for event in self.first.events())

        before = repairs()
        self.story.show_command(shlex.join(command), self.first.name)
        done = self.first.run(*command)
        expect(done.returncode == 0, f"{shlex.join(command)} succeeds: {done.stderr.strip()}")
        began = time.monotonic()
        wait_for(f"{what} is restored", REPAIR_S, is_back)
        took = _ms_since(began)
        wait_for(f"a kernel-repaired event for {what}", REPAIR_S, lambda: repairs() > before)
        self.story.show_result(f"{what} was restored after {took}, with a kernel-repaired event")

    def crash(self) -> None:
        """host2's daemon is killed, detected as failed and restarted; traffic is not interrupted."""
        pings = [
            Ping(self.containers[name], ip, every_ms=PING_EVERY_MS)
            for name in ("web", "cache")
            for ip in self.addresses["db"]
        ]
        try:
            self.story.show_result(f"web and cache now ping db every {PING_EVERY_MS} ms, over IPv4 and IPv6")
            self.kill_and_start(self.second)
        finally:
            results = [each.result() for each in pings]
        for result in results:
            self.expect_none_lost(result, "during the crash")
        self.story.show_result(f"the pings to db: {sum(r.sent for r in results)} sent, 0 lost")
        kept = {e["name"]: e["ips"] for e in self.second.json("endpoint", "ls", "--network", "blue")}
        expected = self.endpoints["db"]["ips"]
        expect(kept["db"] == expected, f"db keeps {expected}, but it has {kept['db']}")
        self.story.show_result(f"db kept {', '.join(kept['db'])}")

    def kill_and_start(self, host: Host) -> None:
        """Kill a host's daemon, wait until another host notices, and start it again."""

        def noticed() -> bool:
            failed = [event for event in self.first.events() if event["kind"] == "member-failed"]
            return any(host.name in map(str, event.values()) for event in failed)

        self.story.show_command(f"kill -9 {host.pid}   # meshd on {host.name}", host.name)
        host.kill()
        began = time.monotonic()
        wait_for(f"{self.first.name} notices that {host.name}'s daemon is gone", VERDICT_S, noticed)
        took = time.monotonic() - began
        self.story.show_result(f"{self.first.name}: member-failed {host.name}, after {took:.1f} s")
        self.story.show_command("meshd --config /etc/meshd/meshd.toml", host.name)
        began = time.monotonic()
        host.start()
        ready = time.monotonic() - began
        for each in self.lab.hosts:
            each.wait_alive(3)
        took = time.monotonic() - began
        self.story.show_result(
            f"ready after {ready:.1f} s; after {took:.1f} s every host sees all three alive again"
        )
        self.expect_in_sync(*self.lab.hosts)

    def expel(self) -> None:
        """host3 was stolen: it is expelled, and the other hosts switch to a new key."""
        before = self.first.status()["keys"]["primary"]
        self.meshctl(self.first, "expel", self.third.name)
        mac = str(self.endpoints["cache"]["mac"])
        for host in (self.first, self.second):
            host.wait_alive(2)
            host.wait_rows(mac, there=False)
        names = f"{self.first.name} and {self.second.name}"
        keys = {host.status()["keys"]["primary"] for host in (self.first, self.second)}
        expect(
            len(keys) == 1 and before not in keys,
            f"the remaining hosts share a key other than {before}, but they have {keys}",
        )
        self.story.show_result(
            f"{names} have the key {keys.pop()} instead of {before}, and no FDB entry for cache ({mac})"
        )
        self.ping_all("web", "db")
        self.expect_in_sync(self.first, self.second)

    def down(self) -> None:
        """The lab is removed."""
        self.story.show_command("meshctl lab down")
        namespaces = len(self.lab.hosts) + len(self.containers) + 1  # the extra one is the LAN's namespace
        self.lab.down()
        expect(self.lab.id not in wires.ip("netns", "list"), "no namespace is left")
        expect(not self.lab.dir.exists(), f"nothing is left in {self.lab.dir}")
        expect(not any(host.alive for host in self.lab.hosts), "no daemon is left")
        self.story.show_result(
            f"{namespaces} namespaces and {self.lab.dir} were removed, and every daemon has stopped"
        )


# Each step's docstring is printed as its title.
STEPS = (
    Demo.members, Demo.overlay, Demo.entries, Demo.reach, Demo.run_command, Demo.service, Demo.policy,
    Demo.bridge, Demo.repair, Demo.crash, Demo.expel, Demo.down,
)  # fmt: skip


def run_demo(story: Narrator) -> None:
    """Run all steps, and remove the lab in any case. Raises CommandError if a step fails."""
    with contextlib.ExitStack() as cleanup:
        with story.step("three hosts on this machine, each with a real meshd, become one cluster"):
            story.show_command(
                "meshctl lab up --hosts 3   # meshctl init on host1, meshctl join on the others"
            )
            lab = Lab.up(3, ROOT / f"demo-{secrets.token_hex(3)}")
            cleanup.callback(lab.down)
            story.show_result(f"network namespaces {', '.join(host.ns for host in lab.hosts)}")
        demo = Demo(story, lab)
        for act in STEPS:
            title = (act.__doc__ or act.__name__).removesuffix(".")
            with story.step(title[0].lower() + title[1:]), _print_tracebacks_on_failure(story, lab):
                act(demo)


@contextlib.contextmanager
def _print_tracebacks_on_failure(story: Narrator, lab: Lab) -> Iterator[None]:
    """If the block fails, print the daemons' tracebacks, because their logs are removed with the lab."""
    try:
        yield
    except CommandError:
        for host in lab.hosts:
            _, start, rest = tail(host.log, LOG_LINES).partition("Traceback (most recent call last)")
            if start:
                story.say(f"   meshd on {host.name} logged:\n{start}{rest}", RED)
        raise


def main() -> int:
    """Run the demo and return the exit status."""
    try:
        privileges.check("make demo")
    except Failed as error:
        sys.stderr.write(f"error: {error}\nhint: {error.hint}\n")
        return 1
    story = Narrator()
    began = time.monotonic()
    try:
        with signals_raised():
            run_demo(story)
    except StdoutClosed:  # as in `make demo | head`; the remaining steps did not run
        return EXIT_SIGNAL + signal.SIGPIPE
    except CommandError as error:
        story.say(f"   failed: {error.what}", RED)
        if error.hint:
            story.say(f"   hint: {error.hint}")
        story.say(f"demo: step {story.step_number} failed")
        return 1
    story.say(f"demo: all {story.step_number} steps passed, {time.monotonic() - began:.1f} s", GREEN)
    return 0


if __name__ == "__main__":
    sys.exit(main())
