"""The effect of a Docker container's labels and health on its endpoints and on services."""

from unittest.mock import AsyncMock

import pytest

from meshd.alarms import AlarmKind
from meshd.core.state import compose
from meshd.errors import BadRequest
from meshd.features.endpoints.detach import detach
from meshd.features.services.compose.declared import NOT_APPLIED
from meshd.features.services.model import labelspec
from meshd.model import UNKNOWN_NETNS, text_mac
from meshd.runtimes.docker.containers.describe import BAD_LABEL, EndpointMetadataWriter
from meshd.runtimes.docker.helper.engine import ContainerFacts
from tests.support.attaching import ask, made
from tests.support.world import World, attach


class Container:
    """A container whose endpoints Docker's driver has attached."""

    @classmethod
    async def on(cls, host, *networks, owner="docker", **request):
        self = cls()
        self.host, self.describer, self.ids = host, EndpointMetadataWriter(host), {}
        for network in networks:
            wanted = ask(network, UNKNOWN_NETNS, **request)
            self.ids[network] = (await attach(host, wanted, f"{owner}/n/{network}", labels_pending=True)).id
        return self

    async def has(self, labels, health=""):
        await self.describer.apply(
            [ContainerFacts(each, "shop-1", labels=labels, health=health) for each in self.ids]
        )
        await self.host.features.services.declared.apply()

    def __getitem__(self, network):
        return self.host.endpoints[self.ids[network]]


@pytest.fixture
async def host():
    (found,) = World().hosts
    found.node.in_sync = lambda _now: False  # a lone host does not wait for that
    await made(found, "back", subnet="10.2.0.0/24", internal=True)
    await made(found, "front")
    return found


def services(host):
    return {
        (host.networks[each.network].name, each.name): each
        for each in host.features.services.service_table.values()
    }


async def test_container_labels_join_those_of_the_driver_options_and_end_the_wait(host):
    container = await Container.on(host, "front", labels={"tier": "edge"})
    await container.has({"meshd.label.app": "web", "meshd.label.tier": "any", compose.SERVICE: "web"})
    assert container["front"].labels == ("app=web", f"{compose.SERVICE}=web", "tier=edge")
    assert not container["front"].labels_pending
    assert not host.alarms


@pytest.mark.parametrize(
    ("labels", "problem", "pending"),
    [
        ({"meshd.label.app": "a b"}, "invalid value", False),
        ({"meshd.servce": "80"}, "'meshd.servce' is unknown", False),
        ({"Meshd_service": "80"}, "'Meshd_service' is unknown", False),
        ({"meshd.service": '"web 80"'}, """'meshd.service="web 80"': its value includes quotes""", False),
        ({"meshd.service": "80,443"}, "'meshd.service=80,443': it has a comma", False),
        ({"meshd.service": "80"}, "start the label with the service's name", False),
        ({"meshd.service": "web 80".ljust(1024)}, "more than 1023 characters", False),
        ({"meshd.service": "web", compose.ONE_OFF: "True"}, "names no port", False),
        ({"meshd.label.metrics.port": ":9100"}, "not a port number", False),
        ({"meshd.service": "web"}, "names no port", False),
        ({"meshd.service": "web 80 network=red"}, "not on network red", False),
        ({f"meshd.label.k{n}": "" for n in range(33)}, "limit is 32", True),
        (None, "image's labels; pull or build the image", True),
    ],
)
async def test_a_label_without_effect_is_reported_while_its_container_runs(host, labels, problem, pending):
    container = await Container.on(host, "front")
    await container.has(labels)
    assert problem in host.alarms[BAD_LABEL.code]
    assert (container["front"].name, container["front"].labels_pending) == ("shop-1", pending)
    await detach(host.features.endpoints.ctx, container.ids["front"])
    container.describer.review()
    assert not host.alarms.is_active(BAD_LABEL)


async def test_the_report_of_a_label_ends_with_its_problem(host):
    container = await Container.on(host, "front")
    await container.has(None)
    assert host.alarms.is_active(BAD_LABEL)
    await container.has({})
    assert not host.alarms.is_active(BAD_LABEL)


async def test_a_stopping_container_stays_out_whatever_its_health_check_says(host):
    container = await Container.on(host, "front")
    for told, kept in (("starting",) * 2, ("healthy",) * 2, ("stopping",) * 2, ("healthy", "stopping")):
        await container.has({}, told)
        assert container["front"].health == kept


async def test_an_endpoint_recovered_from_the_kernel_gets_its_name_and_labels_back(host):
    container = await Container.on(host, "front", owner="unknown")
    mac = text_mac(container["front"].mac)
    await container.describer.apply(
        [ContainerFacts("lost-id", "web", labels={"meshd.label.app": "web"}, mac=mac)]
    )
    assert (container["front"].name, container["front"].labels) == ("web", ("app=web",))


async def test_one_label_creates_the_service_on_each_network_and_publishes_it_once(host):
    container = await Container.on(host, "back", "front")
    await container.has({"meshd.service": "80:8000 publish=8080:80 check=tcp", compose.SERVICE: "web"})
    assert {key: each.published for key, each in services(host).items()} == {
        ("back", "web"): (),
        ("front", "web"): ("8080:80/tcp",),
    }
    assert all(
        host.features.services.service_table.services_with_backend(id_) for id_ in container.ids.values()
    )


async def test_a_lan_address_does_not_keep_the_service_off_the_other_networks(host, monkeypatch):
    monkeypatch.setattr(
        "meshd.features.services.lancheck.check_new_lan_addresses", AsyncMock(return_value=[])
    )
    container = await Container.on(host, "back", "front")
    await container.has({"meshd.service": "web 80 publish=8080:80 lan-address=192.0.2.50"})
    assert services(host)["back", "web"].lan_addresses == ()


async def test_a_one_off_container_is_no_backend(host):
    container = await Container.on(host, "front")
    await container.has({"meshd.service": "80", compose.SERVICE: "web", compose.ONE_OFF: "True"})
    assert (services(host), container["front"].aliases) == ({}, ())
    assert compose.identity_from_labels(container["front"].labels) == ("", "web", True)


async def test_a_service_that_cannot_be_created_is_reported_and_tried_again(host):
    container = await Container.on(host, "front")
    doubt = AlarmKind("old-state", doubts_state=True)
    host.alarms.report(doubt("the state may be old"))
    await container.has({"meshd.service": "web 80"})
    assert services(host) == {}
    host.alarms.clear(doubt)
    host.disk.full = True
    await host.features.services.declared.apply()
    assert "cannot create service web: the disk is full" in host.alarms[NOT_APPLIED.code]
    host.disk.full = False
    await host.features.services.declared.apply()
    assert [*services(host)] == [("front", "web")]
    assert not host.alarms.is_active(NOT_APPLIED)


@pytest.mark.parametrize(
    "text", ["", "80", "web 80 selct=a", "web 80 check=tcp check=tcp", "web 70000", "a.b 80", "web 80 publish=1:81"]
)  # fmt: skip
def test_an_invalid_service_label_is_refused(text):
    with pytest.raises(BadRequest):
        labelspec.parse(text, "")


async def test_a_running_container_keeps_a_service_that_an_earlier_version_read_from_its_label(host):
    container = await Container.on(host, "front")
    await container.has({"meshd.service": "tcp 80/tcp"})  # what "tcp 80" used to declare
    await container.has({"meshd.service": "tcp 80"})
    table = host.features.services.service_table
    assert [each.endpoint for id_ in table for each in table.backends(id_)] == [container["front"]]
    assert "write 80/tcp" in host.alarms[BAD_LABEL.code]


async def test_all_bad_labels_are_counted_once_however_many_networks_the_container_has(host):
    container = await Container.on(host, "back", "front")
    await container.has({f"meshd.k{n}": "v" for n in range(12)} | {"meshd.label.app": "web"})
    assert host.alarms[BAD_LABEL.code].startswith("12 labels have no effect, among them: container shop-1")
    assert "'meshd.k9=v'" in host.alarms[BAD_LABEL.code]
    assert container["front"].labels == ("app=web",)


@pytest.mark.parametrize(
    "end", [ContainerFacts("", labels=None, container="c1"), ContainerFacts("", existing=("c2",))]
)
async def test_labels_outside_meshds_networks_are_reported_while_the_container_runs(host, end):
    describer, labels = EndpointMetadataWriter(host), {"meshd.service": "web 80"}
    await describer.apply([ContainerFacts("", labels=labels, container="c1", running="web1")])
    await describer.apply(
        [ContainerFacts("e2", labels={compose.SERVICE: "db"}, container="c2", running="db")]
    )
    await describer.apply([ContainerFacts("", labels=labels, container="stopped")])
    describer.review()
    assert host.alarms[BAD_LABEL.code].startswith("container web1: label 'meshd.service=web 80' needs a")
    await describer.apply([end])
    describer.review()
    assert not host.alarms
