"""A host whose policy records are lost, and how `apply` restores them."""

import pytest

from meshd.core.plan import recovered
from meshd.features.networks import networks, update
from meshd.features.policy.model.records import PoliciesByNetwork
from tests.support.attaching import made
from tests.support.policy import NET, Model, port
from tests.support.policy_site import PolicySite, file

SAVED = """
[network.blue]
subnets = ["10.1.0.0/24"]
exclude = ["10.1.0.9"]
labels = { team = "a" }
isolate = [{ select = "app=db" }]
allow = [{ from = "app=web", to = "app=db" }]
service.store = { select = "app=db", ports = [80] }
"""


@pytest.fixture
def lost():
    """A host that has restarted without the records that isolate c3, and the elements that its kernel has."""
    model = Model()
    model.endpoint(2)
    model.endpoint(3)
    model.isolate("c3")
    model.allow("c2", "c3")
    model.tables.take_changes()
    inherited, model.policies = model.tables.wanted(), PoliciesByNetwork()
    model.tables = model.restarted()
    return model, inherited


def test_a_policy_counts_as_lost_after_its_isolated_endpoints_are_detached(lost):
    model, inherited = lost
    model.tables.keep_inherited(inherited)
    model.tables.keep_inherited({})
    assert model.tables.wanted() == inherited
    model.remove_endpoint(3)
    model.tables.remove_lost_policy_elements()
    assert (model.form(), [*model.tables.lost]) == ("dual", [NET])
    model.tables.recorded.add(NET)
    model.tables.remove_lost_policy_elements()
    assert not model.tables.lost


def test_a_container_without_a_record_keeps_its_rules_until_it_is_adopted(lost):
    model, inherited = lost
    model.remove_endpoint(3)
    waiting = {port(3): NET}
    model.tables.unadopted = lambda: waiting
    model.tables.keep_inherited(inherited)
    model.tables.recorded.add(NET)
    model.tables.remove_lost_policy_elements()
    assert model.tables.wanted() == inherited
    waiting.clear()
    model.tables.remove_lost_policy_elements()
    assert model.form() == "dual"


async def adopted_site():
    """Return a site whose only network has lost its name, and that network's id."""
    site = PolicySite()
    await made(site.cluster)
    item = networks.find_by_name_or_id(site.cluster, "blue")
    await site.cluster.writer.commit(
        [update.build_updated_record(site.cluster, item, name=recovered.placeholder_name(item.id))]
    )
    return site, item.id


@pytest.mark.parametrize("prune", [False, True])
async def test_apply_gives_an_adopted_network_its_name_and_settings_back(prune):
    site, id_ = await adopted_site()
    await site.run("db", network=recovered.placeholder_name(id_))
    planned = await site.apply(SAVED, prune=prune, dry_run=True)
    assert planned["changes"][0]["detail"] == f"name (was {recovered.placeholder_name(id_)})"
    assert networks.nameless_networks(site.cluster) == [id_]
    assert (await site.apply(SAVED, prune=prune))["changes"] == planned["changes"]
    assert [host.networks.named("blue") for host in site.world.hosts] == [id_] * len(site.world.hosts)
    assert (await site.apply(SAVED, prune=prune))["changes"] == []


@pytest.mark.parametrize(
    ("more", "error"),
    [
        ("internal = true", "with different settings: internal is no, not yes"),
        ('[network.red]\nsubnets = "10.1.0.0/24"', "overlaps"),
        ("[network.{name}]", "overlaps"),
    ],
)
async def test_apply_does_not_rename_an_adopted_network_if_the_file_contradicts_that(more, error):
    site, id_ = await adopted_site()
    answer = await site.refused(
        "POST", "apply", file(SAVED + more.format(name=recovered.placeholder_name(id_)))
    )
    assert error in answer["what"]
