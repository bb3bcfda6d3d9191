"""The selectors ``internet`` and ``domain:NAME``, and SCTP ports, in the API, in files and in earlier versions."""

import ipaddress
import json
import random
import subprocess
import sys

import pytest
from msgspec.structs import replace

from meshd.core.state.internet import NOT_PUBLIC
from meshd.features.policy.model import records
from meshd.features.policy.model.peers import peer_from_address
from meshd.features.policy.model.requests import build_rule
from meshd.features.policy.model.selectors import matches, parse_operator_selector
from meshd.features.policy.nftables.classes import disjoint_address_ranges
from meshd.model import Rule
from tests.support import releases
from tests.support.policy import NET, NETWORK
from tests.support.policy_site import PolicySite, file


class Site(PolicySite):
    async def rule(self, source, to, *ports, refused=False, **more):
        body = {"network": "blue", "from": source, "to": to, "ports": ports, **more}
        return await (self.refused if refused else self.ok)("POST", "policy/rules", body)

    async def allows(self, source, to, port="443"):
        return (await self.ok("GET", f"policy/test?from={source}&to={to}&port={port}&network=blue"))[
            "allowed"
        ]

    async def earlier_rule(self, source, to):
        """Write a rule as a version without the keyword did."""
        rule = Rule(self.cluster.networks.named("blue"), source, to)
        await self.cluster.writer.commit(
            [records.build_policy_record(rule, None, self.cluster.me, local=False)]
        )


@pytest.fixture
async def site():
    made = await Site().shop(ipv6=True)
    await made.isolate(egress=True)
    return made


async def test_the_internet_is_outside_without_private_link_local_and_host_addresses(site):
    other = site.world.hosts[1].me
    site.cluster.hosts[other] = replace(site.cluster.hosts[other], addresses=(bytes((198, 51, 100, 7)),))
    made = await site.rule(
        "web", "Internet", **{"except": ["203.0.113.0/24", "2001:DB8:5::1", "203.0.113.0/24"]}
    )
    assert (made["entries"][0]["to"], made["entries"][0]["except"]) == (
        "internet",
        ["203.0.113.0/24", "2001:db8:5::1/128"],
    )
    assert made["notes"] == []
    for ip in ("8.8.8.8", "198.51.100.8", "172.32.0.0", "203.0.114.0", "2001:db8:5::2", "domain:example.com"):
        assert await site.allows("web", ip), ip
    for ip in ("10.200.0.1", "172.31.255.255", "192.168.0.1", "100.100.100.200", "169.254.169.254", "fd00:ec2::254",
               "198.51.100.7", "198.51.100.0/24", "203.0.113.9", "2001:db8:5::1", "host", "db", "outside", "internet"):  # fmt: skip
        assert not await site.allows("web", ip), ip
    await site.rule("cache", "internet")
    assert await site.allows("cache", "internet")
    assert not await site.allows("cache", "outside")


def test_the_kernels_ranges_agree_with_the_selectors():
    dice, hosts = random.Random(1), {bytes((8, 8, 8, 8))}
    texts = "internet", "internet:all-8.0.0.0/7-2001:db8::/32", "outside", "8.8.0.0/16", "::/0"
    selectors, subnets = (
        [*map(parse_operator_selector, texts)],
        [ipaddress.ip_network(each.cidr) for each in NETWORK.subnets],
    )
    edges = [*NOT_PUBLIC, *subnets, *map(ipaddress.ip_network, ("8.8.8.8", "8.0.0.0/7", "2001:db8::/32"))]
    for prefix in edges:
        ranges, size = (
            [*disjoint_address_ranges(prefix.version, selectors, subnets, hosts)],
            prefix.max_prefixlen,
        )
        for number in (
            int(prefix[0]) - 1,
            int(prefix[0]),
            int(prefix[-1]),
            int(prefix[-1]) + 1,
            dice.getrandbits(size),
        ):
            ip = (number % 2**size).to_bytes(size // 8)
            found = {each for first, last, peers in ranges if first <= ip <= last for each in peers.selectors}
            assert found == {
                each for each in selectors if matches(each, peer_from_address(NETWORK, ip, hosts))
            }


async def test_a_test_of_a_domain_judges_the_name(site):
    await site.rule("web", "domain:*.example.com", "443")
    await site.rule("cache", "domain:api.example.com", "443")
    verdicts = {
        name: [await site.allows(source, f"domain:{name}") for source in ("web", "cache")]
        for name in ("api.example.com", "*.example.com", "*.eu.example.com", "example.com")
    }
    assert [*verdicts.values()] == [[True, True], [True, False], [True, False], [False, False]]
    assert not await site.allows("web", "domain:api.example.com", "80")
    for to in ("domain:*.example.com", "internet", "outside"):
        test = f'[[network.blue.test]]\nfrom = "cache"\nto = "{to}"\nport = 443\nexpect = "deny"'
        assert (
            "expected deny"
            in (await site.refused("POST", "apply", file(f"{await site.export()}\n{test}")))["what"]
        )


async def test_a_bare_host_name_is_pointed_out(site):
    assert "domain:api.example.com" in (await site.rule("web", "api.example.com"))["notes"][0]
    error = await site.refused("GET", "policy/test?from=web&to=api.example.com")
    assert "domain:api.example.com" in json.dumps(error)


@pytest.mark.parametrize(("source", "to", "exceptions", "said"), [
    ("domain:a.test", "web", [], "only be a destination"), ("host", "domain:a.test", [], "no effect"),
    ("internal-domain:a.test", "web", [], "only be a destination"), ("host", "internal-domain:a.test", [], "no effect"),
    ("web", "internal-domain:10.0.0.1", [], "not a domain name"),
    ("internet", "outside", [], "no effect"), ("web", "outside", ["8.8.8.8"], "cannot have exceptions"),
    ("web", "internet", ["db"], "neither an address"), ("web", "internet", ["8.8.8.8/8"], "beyond its prefix"),
    ("web", "internet", [f"203.0.113.{each}" for each in range(20)], "too long"),
    *(("web", f"domain:{each}", [], "not a domain name") for each in (
        "", "*", "*.", "a..test", "a.*.test", "*a.test", "a.test:443", "https://a.test", "8.8.8.8", "bücher.test", "a" * 64,
    )),
])  # fmt: skip
async def test_a_meaningless_rule_is_refused(site, source, to, exceptions, said):
    assert said in (await site.rule(source, to, refused=True, **{"except": exceptions}))["what"]


async def test_export_and_apply_keep_the_new_rules(site):
    await site.rule("web", "internet", "443", **{"except": ["203.0.113.0/24"]})
    await site.rule("internet", "web", "3868/sctp")
    await site.rule("web", "domain:*.example.com")
    await site.rule("web", "internal-domain:nas.example.com")
    text = await site.export()
    assert 'to = "internal-domain:nas.example.com"' in text
    assert '{ from = "web", to = "internet", except = ["203.0.113.0/24"], ports = ["443/tcp"] }' in text
    fresh = Site()
    await fresh.apply(text)
    assert await fresh.export() == text
    assert (await site.apply(text, prune=True))["changes"] == []


async def test_an_earlier_rule_for_an_endpoint_called_internet_keeps_its_meaning(site):
    await site.run("internet")
    await site.earlier_rule("web", "internet")
    text = await site.export()
    assert 'to = "name:internet"' in text
    for each in (text, text.replace("name:internet", "internet")):  # as this and an earlier version export it
        assert (await site.apply(each, prune=True))["changes"] == []
    assert "keeps that meaning" in (await site.rule("web", "internet"))["warnings"][0]
    assert [await site.allows("web", to) for to in ("name:internet", "8.8.8.8")] == [True, False]
    assert "name:internet" in (await site.rule("cache", "internet"))["notes"][0]
    assert [await site.allows("cache", to) for to in ("name:internet", "8.8.8.8")] == [False, True]


async def test_a_rule_for_a_service_called_internet_survives_an_export(site):
    await site.apply(
        f'{await site.export()}\n[network.blue.service.internet]\nselect = "app=db"\nports = [443]'
    )
    await site.earlier_rule("web", "internet")
    fresh = Site()
    await fresh.apply(await site.export())
    assert [
        each.destination
        for each in fresh.cluster.features.policy.policies.of(
            fresh.cluster.networks.named("blue")
        ).rules.values()
    ] == ["internet"]


@pytest.mark.slow
def test_the_released_version_reads_each_new_rule_as_allowing_nothing(tmp_path):
    rules = [
        build_rule(NET, "web", "db", ["80"]),  # the control
        build_rule(NET, "web", "internet", []), build_rule(NET, "internet", "web", []),
        build_rule(NET, "*", "internet", ["443"], ["203.0.113.0/24", "2001:db8::/32"]),
        build_rule(NET, "web", "domain:api.example.com", []), build_rule(NET, "*", "domain:*.example.com", ["443"]),
        build_rule(NET, "web", "db", ["80/sctp"]), build_rule(NET, "*", "*", ["1-65535/sctp", "80"]),
    ]  # fmt: skip
    releases.unpack("0.1.0 (third)", tmp_path / "released", "meshd")
    script = (
        "import json, sys; sys.path.insert(0, '.'); from meshd.policy import rules; print(rules.__file__)\n"
        "for a, b, ports in json.load(sys.stdin): print(len(rules.expand(rules.Rule(b'', a, b, ports), {})))"
    )
    given = json.dumps([(each.source, each.destination, each.ports) for each in rules])
    ran = subprocess.run(
        [sys.executable, "-c", script],
        input=given,
        cwd=tmp_path / "released",
        capture_output=True,
        text=True,
        check=True,
    )
    where, *counts = ran.stdout.split()
    assert "released" in where
    assert counts == ["1"] + ["0"] * 7
