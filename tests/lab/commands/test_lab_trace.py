"""Paths broken on purpose, and what `meshctl trace` and `meshctl ping` say of each at the first try. What is broken at once
does not meet: other hosts, directions or containers."""

import json
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.labtools import Attach, Attached, NewNetwork

Asked = tuple[Host, str, list[str]]
"""Where a command is run, the command, and what its verdict must hold."""


FINE = [" reach"]


def all_say(*asked: Asked) -> None:
    """Run commands at once and compare each verdict and exit status. FINE: nothing is wrong."""

    def one(question: Asked) -> tuple[str, str, str] | None:
        host, command, words = question
        done = host.meshctl("-o", "json", *command.split())
        found = json.loads(done.stdout) if done.stdout else {"ok": False, "verdict": done.stderr, "steps": []}
        fine = words == FINE
        right = all(word in found["verdict"] for word in words)
        if right and found["ok"] == fine and done.returncode == (0 if fine else 1):
            return None
        return host.name, command, json.dumps(found, indent=1)

    with ThreadPoolExecutor() as pool:
        wrong = [each for each in pool.map(one, asked) if each is not None]
    assert not wrong, "\n".join(map(" ".join, wrong))


@contextmanager
def rule(argv: list[str], family: str, hook: str, text: str) -> Iterator[None]:
    """Have another program's table drop something."""
    table = f"table {family} others_{hook}"
    chain = f"chain c {{\ntype filter hook {hook} priority 0; policy accept;\n{text}\n}}"
    subprocess.run([*argv, "nft", "-f", "-"], input=f"{table} {{\n{chain}\n}}\n", text=True, check=True)
    try:
        yield
    finally:
        subprocess.run([*argv, "nft", f"delete {table}"], check=True)


def inside(attached: Attached, *command: str) -> None:
    subprocess.run(["ip", "-n", attached.ns, *command], check=True)


@pytest.fixture
def ends(trio_of_endpoints: list[Attached]) -> list[Attached]:
    """An endpoint on each host of one overlay."""
    return trio_of_endpoints


@pytest.mark.long
def test_a_working_path_is_confirmed_and_a_container_is_named_with_its_fault(
    lab3: Lab, ends: list[Attached], overlay: str, new_network: NewNetwork, attach: Attach
) -> None:
    one, two, three = lab3.hosts
    web, db, _ = ends
    down, bare = attach(one, overlay), attach(one, overlay)
    alone = attach(one, new_network("--internal"))
    inside(down, "link", "set", "eth0", "down")
    inside(bare, "address", "flush", "dev", "eth0")
    all_say(
        (one, f"trace {web.name} {db.v6}", FINE),
        (three, f"ping {one.name}", FINE),
        (two, f"trace {db.name} {web.name} --port 80", [f"port 80 of {web.name} are refused"]),
        (two, f"trace {db.name} {down.name}", [f"{down.name}'s interface eth0 is down"]),
        (one, f"trace {down.name} {web.name}", [f"{down.name}'s interface eth0 is down"]),
        (two, f"trace {db.name} {bare.name}", [f"{bare.name}'s interface eth0 does not have its address"]),
        (one, f"trace {web.name} {alone.name}", ["networks do not reach each other"]),
        (one, f"trace {alone.name} 192.0.2.254", ["is internal"]),
        (one, f"trace {web.name} nobody", ["no endpoint 'nobody'"]),
    )


@pytest.mark.long
def test_a_firewall_is_named_by_its_rule(lab3: Lab, ends: list[Attached]) -> None:
    one, two, three = lab3.hosts
    web, db, far = ends
    with ExitStack() as faults:
        for argv, family, hook, text in (
            (two.argv(), "inet", "input", "ip saddr 192.0.2.1 udp dport 4789 drop"),
            (two.argv(), "ip", "output", "ip daddr 192.0.2.3 udp dport 4789 counter drop"),
            (["ip", "netns", "exec", lab3.lan], "bridge", "forward", "ip saddr 192.0.2.1 ip daddr 192.0.2.3 udp dport 4789 drop"),
            (three.argv(), "ip", "forward", "ip daddr 192.0.2.254 drop"),
        ):  # fmt: skip
            faults.enter_context(rule(argv, family, hook, text))
        all_say(
            (one, f"trace {web.name} {db.name}", ["host2 drops", "ip saddr 192.0.2.1 udp dport 4789 drop", "inet others_input"]),
            (three, f"trace {web.name} {db.name}", ["host2 drops", "table inet others_input"]),
            (two, f"trace {db.name} {far.name}", ["host2 drops", "table ip others_output"]),
            (one, f"trace {web.name} {far.v4}", ["UDP 4789 from host1 to host3 is lost on the way"]),
            (one, "ping host3", ["UDP 4789 from host1 to host3 is lost on the way"]),
            (three, f"trace {far.name} 192.0.2.254", ["host3 drops", "ip daddr 192.0.2.254 drop", "ip others_forward"]),
        )  # fmt: skip


@pytest.mark.long
def test_a_missing_row_one_that_leads_elsewhere_and_a_narrow_path_are_named(
    lab3: Lab, ends: list[Attached]
) -> None:
    one, two, _ = lab3.hosts
    web, db, far = ends
    device = f"mv{db.devices}"
    row = ("bridge", "fdb", "replace", db.mac, "dev", device, "self", "extern_learn", "dst")

    def left_alone() -> bool:
        """Delete the row until the daemon gives up to put it back, for a minute."""
        one.run("bridge", "fdb", "del", db.mac, "dev", device, "self")
        return any(event["kind"] == "kernel-fight" for event in one.events())

    wait_for("the daemon leaves the row alone", 25, left_alone)
    one.run("bridge", "fdb", "del", db.mac, "dev", device, "self")
    port = ("-n", lab3.lan, "link", "set", "p3", "mtu")
    wires.ip(*port, "1400")
    try:
        all_say(
            (one, f"trace {web.name} {db.name}", ["host1's kernel", f"{db.mac} dev {device} self: not in"]),
            (two, f"trace {db.name} {far.name}", ["the path from host2 to host3 carries", "needs 1500"]),
        )
        one.run(*row, "192.0.2.3")
        all_say(
            (
                one,
                f"trace {web.name} {db.name}",
                ["host1's kernel", f"{db.mac} dev {device} self: is dst 192.0.2.3"],
            )
        )
    finally:
        wires.ip(*port, "1500")
        one.run(*row, "192.0.2.2")
    all_say((one, f"trace {web.name} {db.name}", FINE))


@pytest.mark.long
def test_a_daemon_that_is_down_a_host_that_is_off_and_one_that_was_forgotten_are_told_apart(
    lab3: Lab, ends: list[Attached], overlay: str, attach: Attach
) -> None:
    one, two, three = lab3.hosts
    web, db, far = ends
    two.stop()
    three.kill()
    wires.ip("-n", lab3.lan, "link", "set", "p3", "down")
    new = attach(one, overlay)
    all_say(
        (one, f"trace {web.name} {db.name}", FINE),
        (one, f"trace {new.name} {db.name}", ["no daemon runs on host2"]),
        (one, "ping host2", ["no daemon runs on host2"]),
        (one, f"trace {web.name} {far.name}", ["host3 is off or cut off"]),
    )
    two.start()
    wait_for("host3 is seen to be off", 25, lambda: one.status()["cluster"]["failed"] == 1)
    one.json("forget", "host3", "--fenced")
    all_say(
        (one, "ping host3", ["host3 is no member of the cluster any more"]),
        (one, f"trace {web.name} {far.v4}", ["no endpoint on", far.v4]),
    )


@pytest.mark.long
def test_the_route_to_a_networks_other_subnet_is_no_fault(
    lab3: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    one, two, _ = lab3.hosts
    network = new_network("--subnet", "10.63.0.0/24")
    old = attach(one, network)
    one.json("network", "update", network, "--add-subnet", "10.64.0.0/24")
    later, new = attach(one, network, "--ip", "10.63.0.99"), attach(one, network, "--ip", "10.64.0.9")
    far = attach(two, network, "--ip", "10.64.0.10")
    for source, target in ((old, new), (new, old), (later, new), (later, far)):
        trace = f"trace {source.name} {target.name}"
        all_say((one, trace, FINE), (one, f"{trace} --port 80", ["listen"]))
        with rule(wires.netns_prefix(target.ns), "inet", "input", "tcp dport 80 drop"):
            all_say((two if target is far else one, f"{trace} --port 80", ["others_input"]))
