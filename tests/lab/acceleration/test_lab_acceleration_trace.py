"""`meshctl trace` blames acceleration if only the accelerated path fails, and only then."""

import json
from contextlib import contextmanager

import pytest

from meshctl.lab import wires
from tests.support.acceleration import accelerate
from tests.support.sockets import SILENCE_S, ask

pytestmark = [pytest.mark.lab, pytest.mark.long]

PORT = ("--port", "8000")


@contextmanager
def rule(namespace, family, hook, text):
    wires.nft(
        namespace, f"table {family} faulty {{ chain c {{ type filter hook {hook} priority 0; {text}; }}; }}"
    )
    try:
        yield
    finally:
        wires.nft(namespace, f"delete table {family} faulty")


def faulty_nic(lab, host):
    """Make the LAN drop the packets that a host's programs have encapsulated. Only those always have the id 0."""
    return rule(lab.lan, "bridge", "forward", f"ip saddr {host.address} ip id 0 udp dport 4789 drop")


def trace(host, *arguments):
    return json.loads(host.meshctl("trace", "--json", *arguments).stdout)


def failed_steps(verdict):
    return [step["step"] for step in verdict["steps"] if step["state"] == "wrong"]


@pytest.mark.parametrize(("faulty", "flags"), [(0, PORT), (1, PORT), (0, ()), (0, (*PORT, "--udp"))])
def test_lost_accelerated_packets_are_reported_and_the_advice_helps(lab2, hosts, web_and_db, faulty, flags):
    web, db = web_and_db
    assert trace(hosts[0], "web", "db", *flags)["ok"]
    with faulty_nic(lab2, hosts[faulty]):
        assert ask(web.ns, db.v4, 8000, seconds=SILENCE_S) == "TimeoutError"
        traced = hosts[0].meshctl("trace", "web", "db", *flags)
        assert traced.returncode == 1
        assert "wrong: only the accelerated path fails" in traced.stdout
        assert f"do: on {hosts[0].name} and {hosts[1].name}, set `enabled = false`" in traced.stdout
        for host in hosts:
            accelerate(host, on=False)
        assert ask(web.ns, db.v4, 8000) == ("db", web.v4)
        assert trace(hosts[0], "web", "db", *flags)["ok"]


def test_only_an_accelerating_host_is_named(lab2, hosts, web_and_db):
    accelerate(hosts[0], on=False)
    with faulty_nic(lab2, hosts[1]):
        verdict = trace(hosts[0], "web", "db", *PORT)
    assert failed_steps(verdict) == ["acceleration"]
    assert verdict["remedy"].startswith(f"on {hosts[1].name}, set")


def test_a_service_whose_backends_host_loses_accelerated_packets(lab2, hosts, overlay, web_and_db, stack):
    hosts[0].json("service", "create", overlay, "db", "--port", "8000")
    stack.callback(hosts[0].json, "service", "rm", f"{overlay}/db")
    with faulty_nic(lab2, hosts[1]):
        verdict = trace(hosts[0], "web", f"{overlay}/db")
    assert failed_steps(verdict) == ["acceleration"], verdict
    assert verdict["remedy"].startswith(f"on {hosts[1].name}, set")


@pytest.mark.parametrize(
    ("end", "text", "flags", "works"),
    [
        (
            0,
            "tcp sport 8000 drop",
            PORT,
            False,
        ),  # the hosts see the answers, as if acceleration were at fault
        (1, "tcp dport 8000 drop", PORT, False),
        (1, "meta l4proto tcp drop", (), True),
    ],
)
def test_a_containers_firewall_is_not_blamed_on_acceleration(hosts, web_and_db, end, text, flags, works):
    with rule(web_and_db[end].ns, "inet", "input", text):
        verdict = trace(hosts[0], "web", "db", *flags)
    assert verdict["ok"] == works
    assert "accelerated" not in verdict["verdict"]
