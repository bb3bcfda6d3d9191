"""A denial names the rule that a typing error keeps from applying."""

import pytest
from msgspec.structs import replace

from meshd.core.state.labels import DOCKER_IFNAME, find_typo_matches
from tests.support.policy_site import PolicySite


@pytest.mark.parametrize(
    "wanted", ["app=web", "app=wbe", "app=we", "app=webb", "app=wab", "App=WEB", "ap=web"]
)
def test_one_slip_is_a_typing_error(wanted):
    assert find_typo_matches([wanted, "tier=1"], ["app=db", "app=web", "tier=1"]) == ["app=web", "tier=1"]


@pytest.mark.parametrize("wanted", [["app=db"], ["app=bew"], ["role=web"], ["app=web", "tier=1"]])
def test_other_labels_are_no_typing_error(wanted):
    assert not find_typo_matches(wanted, ["app=web"])


@pytest.mark.parametrize(
    ("rule", "note"),
    [
        ("app=wbe app=db 5432", "app=wbe matches no endpoint, and web has app=web"),
        ("app=web app=bd 5432", "app=bd matches no endpoint, and db has app=db"),
        ("weeb db 5432", "weeb matches no endpoint, and web has the name web"),
        ("role=front db 5432", "role=front matches no endpoint"),
        ("cache db 5432", ""),
        ("app=wbe app=db 80", ""),
        ("app=wbe cache 5432", ""),
    ],
)
async def test_a_rule_that_nearly_applies_is_named(rule, note):
    site = await PolicySite().shop()
    await site.isolate()
    (made,) = (await site.allow(*rule.split()))["entries"]
    traced = await site.ok("POST", "trace", {"from": "web", "to": "db", "port": 5432})
    for text in (traced["verdict"], (await site.judge("web", "db", "5432")).reason):
        assert text.partition("no rule allows it")[2] == (
            f"; rule {made['id'][:8]} would, but {note}" if note else ""
        )


async def test_a_docker_container_is_told_the_prefix_of_its_labels():
    site = await PolicySite().shop()
    await site.isolate()
    await site.allow("role=front", "db", "5432")
    endpoints = site.world.hosts[-1].endpoints
    for id_, endpoint in [*endpoints.items()]:
        endpoints[id_] = replace(endpoint, ifname=DOCKER_IFNAME)
    assert (
        "recreate it with --label meshd.label.role=front " in (await site.judge("web", "db", "5432")).reason
    )
