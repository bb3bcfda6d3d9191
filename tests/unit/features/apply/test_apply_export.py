"""Whatever `export` writes, `apply` accepts."""

import pytest

from meshd.config import APPLY_FILE_MAX_BYTES
from meshd.features.policy.model.requests import RULES_MAX
from meshd.features.policy.model.selectors import PORTS_MAX, SELECTOR_MAX_CHARS
from tests.support.attaching import made
from tests.support.policy_site import PolicySite

DOTS = ",a" + ".a" * 130
NETWORKS = [
    {"labels": {"note": DOTS, "a.b": "\u00a0x ", "1": "true", "q": "\"'\\#"}},
    {"labels": {"long" + ".a" * 40: "x"}},
    {"options": {"vip": "10.1.0.200"}},
    {"options": {"kubernetes": "yes"}},
    {"driver": "bridge"},
    {"broadcast": True, "internal": True},
]


async def round_trip(site):
    exported = await site.export()
    assert not (await site.apply(exported, prune=True))["changes"]
    fresh = PolicySite()
    await fresh.apply(exported)
    assert await fresh.export() == exported


@pytest.mark.parametrize("settings", NETWORKS)
async def test_unusual_networks_survive_an_export(settings):
    site = PolicySite()
    await made(site.cluster, **settings)
    await round_trip(site)


async def test_unusual_policies_services_and_names_survive_an_export():
    site = await PolicySite().shop()
    for name, more in {
        "host": {"selector": ["a="]},
        "7": {},
        "sql": {"check": "https:/a?b=1,2 host=a.b timeout=3s"},
    }.items():
        await site.ok("POST", "services", {"network": "blue", "name": name, "ports": ["80"], **more})
    for each in ("name:host", "7", "name:sql", "name:1.2", "_a", "a=", "a=b:c/d@e", "a" + ".a" * 31, "*"):
        await site.isolate(select=each, audit=len(each) % 2 == 0)
        await site.allow(each, "::ffff:102:304", "1-65535/udp")
        await site.allow("0.0.0.0/0", each)
    await site.ok("POST", "dns", {"name": "a." * 98 + "lan", "address": "192.0.2.1"})
    await round_trip(site)


async def test_every_setting_of_a_service_survives_an_export():
    site = PolicySite()
    await site.apply("[network.blue]\nipv6 = true")
    settings = {
        "ports": ["80:8000/tcp", "1000-1099:2000-2099/udp"],
        "published": ["10.0.0.0/24:80:80/tcp", "3000-3099:1000-1099/udp", "[::]:81:80/tcp", "[fd00::7]:80:80/tcp"],
        "check": "https:8443:/up host=a.example:8443 timeout=2.5s interval=60s failures=3 successes=4",
        "affinity": True,
        "spread": True,
    }  # fmt: skip
    await site.ok("POST", "services", {"network": "blue", "name": "web", **settings})
    await round_trip(site)
    fresh = PolicySite()
    await fresh.apply(await site.export())
    (copy,) = await fresh.ok("GET", "services")
    assert {key: copy[key] for key in settings} == settings


async def test_the_longest_policy_of_a_network_fits_into_a_file():
    site, label = await PolicySite().shop(), "a=".ljust(SELECTOR_MAX_CHARS, "x")
    await site.allow("a", "b")
    before = len(await site.export())
    await site.allow(label, label, *(f"{10_000 + 2 * n}-{10_001 + 2 * n}/udp" for n in range(PORTS_MAX)))
    assert RULES_MAX * (len(await site.export()) - before) < APPLY_FILE_MAX_BYTES
