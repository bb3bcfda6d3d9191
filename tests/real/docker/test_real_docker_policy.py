"""Network policy with real Docker, which does not tell a network driver the labels of a container."""

import pytest

from meshctl.lab.host import SETTLE_S, wait_for
from tests.lab import wireguard
from tests.real.rigs.realdocker import IMAGE
from tests.support.safety import promise

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def tunnels(engines):
    with wireguard.on_hosts(*(each.host for each in engines)):
        yield


@pytest.mark.conforms("docker", "network policy")
def test_a_container_is_closed_until_its_labels_have_arrived(engines):
    engine, host = engines[0], engines[0].host
    host.json("network", "create", "blue")
    engine.join("blue")
    host.json("policy", "isolate", "blue", "--select", "app=db")
    for name in ("db", "cache"):
        engine.run(name, "blue", "--label", f"meshd.label.app={name}")

    def reachable():
        ping = ("run", "blue", "--", "ping", "-c", "1", "-W", "1")
        return [
            name for name in ("db", "cache") if not host.meshctl(*ping, engine.ip(name, "blue")).returncode
        ]

    assert [each["labels_pending"] for each in host.get("endpoints")] == [True, True]
    with promise("the policy lets no forbidden packet through"):
        assert reachable() == []
    with engine.names_are_read():
        wait_for("the labels open the container that is not isolated", SETTLE_S, reachable)
        reached = reachable()
        with promise("the policy lets no forbidden packet through"):
            assert "db" not in reached
        assert reached == ["cache"]
    engine.well("rm", "-f", "db", "cache")


@pytest.mark.parametrize("options", [(), ("--encrypted",)], ids=["plain", "encrypted"])
@pytest.mark.every_docker
def test_a_containers_first_packet_is_judged_by_its_labels_and_names(engines, tunnels, options):
    (engine, other), network = engines[:2], f"first{len(options)}"
    host = engine.host
    host.json("network", "create", network, *options)
    other.host.wait_network(network)
    for each in (engine, other):
        each.join(network)
    host.json("policy", "isolate", network, "--select", "app=db")
    for selector in ("app=untrusted", "sandbox"):
        host.json("policy", "isolate", network, "--select", selector, "--egress")
    for selector in ("app=web", "front", "app=untrusted"):
        host.json("policy", "allow", network, "--from", selector, "--to", "app=db")

    def first_ping_arrives(target, *flags):
        ping = ("ping", "-c", "1", "-W", "1", other.ip(target, network))
        done = engine.docker("run", "--rm", "--network", network, *flags, IMAGE, *ping)
        assert "1 packets transmitted" in done.stdout, done.stderr
        return not done.returncode

    with engine.names_are_read(), other.names_are_read():
        for name in ("db", "cache"):
            other.run(name, network, "--label", f"meshd.label.app={name}")
        for _ in range(3):
            assert first_ping_arrives("cache")
        assert first_ping_arrives("db", "--label", "meshd.label.app=web")
        assert first_ping_arrives("db", "--label", "meshd.label.app=untrusted")
        assert first_ping_arrives("db", "--name", "front")
        assert first_ping_arrives("db", "--network-alias", "front")
        assert first_ping_arrives("db", "--label", "meshd.service=front 80")
        for forbidden in (
            ("db",),
            ("cache", "--label", "meshd.label.app=untrusted"),
            ("cache", "--network-alias", "sandbox"),
        ):
            arrived = first_ping_arrives(*forbidden)
            with promise("the policy lets no forbidden packet through"):
                assert not arrived, forbidden
        other.well("rm", "-f", "db", "cache")
