"""Budgets for a host's nftables ruleset. A feature must add nothing before its first use or after its last."""

import difflib
import itertools
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from meshctl.errors import Failed
from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.labtools import Attached, long_except, pings_between

LINES_AT_START = 400
"""Lines of `nft list ruleset` on a new host, which has only the default `bridge` network."""

LINES_WITH_ENDPOINTS = 920
"""The same with an endpoint on an IPv4 overlay, but no policy or service."""

CHAINS_ON_PATH = {
    "bridge meshd m_prerouting",
    "bridge meshd_policy m_sent",
    "bridge meshd_policy m_bridged",
    "inet meshd m_raw",
    "inet meshd m_uplink",
    "inet meshd m_forward",
    "inet meshd m_input",
    "inet meshd m_leaving",
    "inet meshd_names m_raw",
    "inet meshd_transit m_forward",  # only if no other program has turned on forwarding
}
"""The base chains that every packet between two hosts' containers passes there, if br_netfilter is on."""

REMOVED_S = 90  # a periodic job removes some rules
LISTED_EVERY_S = 3  # during such a long wait, because each listing takes 50 ms of CPU time

NETWORKS = {
    "ipv6": "--ipv6",
    "encrypted": "--encrypted",
    "internal": "--internal",
    "host-access": "--host-access",
    "kubernetes": "--kubernetes",
    "vip": "--broadcast --subnet 10.77.0.0/24 --opt vip=10.77.0.200",
}
ENDPOINTS = {"published": "-p 8080:80", "dhcp": "--allow dhcp-server"}
SERVICES = {
    "plain": "",
    "published": "-p 8081:80 --check tcp",
    "lan-address": f"-p 8081:80 --affinity --lan-address {wires.address(200)}",
}

_numbers = itertools.count()


def ruleset(host: Host) -> list[str]:
    """Return the ruleset's lines, sorted, without set elements, and without seals, which are written later.

    The main tables keep their handles, which would change if those tables were recreated.
    """
    listing = host.run("nft", "--terse", "--handle", "list", "ruleset").stdout
    return sorted(re.sub(r"\s+chain m_seal_[^}]*}|(?<! meshd {) # handle \d+", "", listing).splitlines())


def assert_lines(host: Host, budget: int) -> None:
    listing = host.run("nft", "list", "ruleset").stdout
    tables = re.findall(r"^table (\w+ \S+)(.*?^}\n)", listing, re.MULTILINE | re.DOTALL)
    lines = {name: text.count("\n") for name, text in tables}
    assert 0 < sum(lines.values()) <= budget, f"the ruleset has outgrown {budget} lines: {lines}"


@contextmanager
def leaves_no_rules(host: Host) -> Iterator[list[str]]:
    """Yield the ruleset, and afterwards wait until it is the same again."""
    before = ruleset(host)
    yield before
    with suppress(Failed):
        wait_for("the rules are removed", REMOVED_S, lambda: ruleset(host) == before, LISTED_EVERY_S)
    left = "\n".join(difflib.unified_diff(before, ruleset(host), n=0, lineterm=""))
    assert not left, f"rules stay after their last use:\n{left}"


def wait_more_rules(host: Host, before: list[str]) -> None:
    wait_for("the feature's rules are loaded", REMOVED_S, lambda: len(ruleset(host)) > len(before))


@contextmanager
def endpoint(lab: Lab, host: Host, network: str, flags: str = "") -> Iterator[Attached]:
    ns = lab.container(f"e{next(_numbers)}")
    yield Attached(
        host, ns, host.json("attach", network, "--netns", ns, "--label", "app=web", *flags.split())
    )
    host.json("detach", network, "--netns", ns)


@contextmanager
def network_in_use(lab: Lab, name: str, flags: str = "") -> Iterator[list[Attached]]:
    """Have an overlay with an endpoint on each host."""
    one, two = lab.hosts
    one.json("network", "create", name, *flags.split())
    two.wait_network(name)
    with endpoint(lab, one, name) as first, endpoint(lab, two, name) as second:
        wait_for("paths are probed", REMOVED_S, lambda: "table bridge meshd_probes {" in ruleset(one))
        yield [first, second]
    wait_for("the network is removed", REMOVED_S, lambda: one.meshctl("network", "rm", name).returncode == 0)


@pytest.fixture(scope="module")
def host(lab2: Lab) -> Host:
    """The first host. It is no router, so meshd also has to limit its forwarding."""
    first = lab2.hosts[0]
    first.stop()
    first.configure(acceleration={"enabled": False})  # the budgets are those of the ordinary path
    wires.set_sysctls(first.ns, {"ipv4/ip_forward": "0", "ipv6/conf/all/forwarding": "0"})
    first.start()
    first.wait_in_sync()
    wait_for("DNS is redirected", REMOVED_S, lambda: "table inet meshd_names {" in ruleset(first))
    return first


@pytest.fixture
def plain(lab2: Lab, host: Host) -> Iterator[list[Attached]]:
    """Endpoints on the overlay "plain". After its removal, the ruleset must be as at the start."""
    with leaves_no_rules(host), network_in_use(lab2, "plain") as pair:
        yield pair


def test_a_new_host_has_a_small_ruleset(host: Host) -> None:
    assert_lines(host, LINES_AT_START)


def test_a_plain_host_has_a_small_ruleset_and_few_base_chains(host: Host, plain: list[Attached]) -> None:
    assert_lines(host, LINES_WITH_ENDPOINTS)
    listed = json.loads(host.run("nft", "-j", "list", "chains").stdout)["nftables"]
    on_path = {
        "{family} {table} {name}".format(**chain)
        for chain in (item["chain"] for item in listed if "hook" in item.get("chain", ()))
        if chain["type"] != "nat"  # sees only a connection's first packet
        and chain["family"] not in ("ip6", "arp")
        and (chain["family"], chain["hook"]) not in (("bridge", "input"), ("bridge", "output"))
    }
    assert on_path == CHAINS_ON_PATH, "the base chains on a plain packet's path have changed"


@pytest.mark.parametrize("kind", long_except(NETWORKS, "ipv6"))
def test_a_network_takes_its_rules_along(lab2: Lab, host: Host, plain: list[Attached], kind: str) -> None:
    if kind == "encrypted":
        lab2.provide_wireguard(*lab2.hosts)
    with pings_between(*plain), leaves_no_rules(host) as before, network_in_use(lab2, kind, NETWORKS[kind]):
        wait_more_rules(host, before)


@pytest.mark.parametrize("kind", long_except(ENDPOINTS, "published"))
def test_an_endpoint_takes_its_rules_along(lab2: Lab, host: Host, plain: list[Attached], kind: str) -> None:
    with (
        pings_between(*plain),
        leaves_no_rules(host) as before,
        endpoint(lab2, host, "plain", ENDPOINTS[kind]),
    ):
        wait_more_rules(host, before)


@pytest.mark.parametrize("kind", long_except(SERVICES, "published"))
def test_a_service_takes_its_rules_along(host: Host, plain: list[Attached], kind: str) -> None:
    with leaves_no_rules(host) as before:
        host.json(
            "service",
            "create",
            "plain",
            "web",
            "--select",
            "app=web",
            "--port",
            "80",
            *SERVICES[kind].split(),
        )
        wait_more_rules(host, before)
        host.json("service", "rm", "web")


@pytest.mark.long
def test_an_isolation_takes_its_rules_along(host: Host, plain: list[Attached]) -> None:
    with leaves_no_rules(host) as before:
        host.json("policy", "isolate", "plain")
        wait_more_rules(host, before)
        host.json("policy", "rm", *host.meshctl("policy", "ls", "-q").stdout.split())


@pytest.mark.long
def test_a_feed_takes_its_rules_along(host: Host) -> None:
    with leaves_no_rules(host) as before:
        host.configure(feeds={"traefik": True})
        host.json("reload")
        wait_more_rules(host, before)
        host.configure(feeds={"traefik": False})
        host.json("reload")
