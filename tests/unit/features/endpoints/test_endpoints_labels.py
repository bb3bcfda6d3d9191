"""Labels given at an attach."""

import pytest

from meshd.errors import BadRequest, Conflict
from tests.support.attaching import ask, made
from tests.support.world import World, attach


async def test_labels_reach_all_hosts_and_survive_a_repeated_attach():
    one, two = World(2).hosts
    await made(one)
    first = await attach(one, ask(labels={"tier": "front", "app": "web"}))
    for labels in ({}, {"app": "web", "tier": "front"}):
        assert (await attach(one, ask(labels=labels))).id == first.id
    with pytest.raises(Conflict, match="label is app=web, tier=front, not app=db"):
        await attach(one, ask(labels={"app": "db"}))
    assert two.endpoints[first.id].labels == ("app=web", "tier=front")
    assert not two.endpoints[first.id].labels_pending


async def test_an_invalid_label_attaches_nothing():
    (host,) = World().hosts
    await made(host)
    with pytest.raises(BadRequest, match="invalid value"):
        await attach(host, ask(labels={"app": "a,b"}))
    assert not host.endpoints
