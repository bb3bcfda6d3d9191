"""The calls of Docker 28 and 29, shaped as moby's remote driver makes them. Debian 12 has only Docker 20.10."""

import pytest
from structlog.testing import capture_logs

from meshd.docker import protocol as cnm
from meshd.docker.containernames import ContainerNames
from meshd.docker.dnswarning import ALARM
from meshd.docker.engine import ContainerFacts
from tests.support.world import World
from tests.unit.docker.dockerd import EP, EP2, NET, NET2, Engine, blue, site

BLUE = {"options": {"network": "blue"}, "ipam": {"network": "blue"}}


@pytest.mark.parametrize(
    ("container", "options", "name"),
    [("web", {}, "web"), ("web", {"name": "own"}, "own"), ("w" * 300, {}, EP[:12])],
)
async def test_an_endpoint_is_named_after_the_container_that_asked_for_its_address(container, options, name):
    engine = await site(subnets=("10.1.0.0/24", "fd00:1::/64"))
    interface = {}
    for family, field in ((4, "Address"), (6, "AddressIPv6")):
        ask = {"PoolID": engine.pools[NET, family], "Options": {cnm.CONTAINER_NAME: container}}
        interface[field] = (await engine.well("IpamDriver.RequestAddress", ask))["Address"]
    create = {"NetworkID": NET, "EndpointID": EP, "Interface": interface, "Options": options}
    for _ in range(2):
        await engine.well("NetworkDriver.CreateEndpoint", create)
    assert [each for each, _ in engine.endpoints()] == [name]
    assert ALARM.code in engine.cluster.alarms, "only Docker 29 passes the name"


@pytest.mark.parametrize(
    ("labels", "internal", "options", "warned"),
    [
        ({cnm.IPV4: True}, False, {}, True),
        ({cnm.IPV4: True}, False, {cnm.DNS_SERVERS: ["192.0.2.53"]}, False),
        ({cnm.IPV4: True}, True, {}, False),
        ({}, False, {}, False),
    ],
)
async def test_docker_28_gets_a_warning_while_a_container_without_resolvers_runs(
    labels, internal, options, warned
):
    engine = Engine(World().hosts[0])
    await blue(engine.cluster, internal=internal)
    await engine.create(**BLUE, **labels)
    with capture_logs() as logs:
        await engine.run(name="web", **options)
        await engine.run(EP2, **{cnm.DNS_SERVERS: ["192.0.2.53"]})
    assert [line["container"] for line in logs if "hint" in line] == (["web"] if warned else [])
    assert (ALARM.code in engine.cluster.alarms) == warned
    await engine.stop(release=False)
    assert ALARM.code not in engine.cluster.alarms


@pytest.mark.parametrize(("version", "warned"), [(27, False), (28, True)])
async def test_on_a_network_of_an_earlier_docker_the_engines_version_decides(version, warned):
    engine = await site()
    await engine.run()
    await engine.cluster.part(ContainerNames)._describe([ContainerFacts(EP, "web", docker=version)])
    assert (ALARM.code in engine.cluster.alarms) == warned


async def test_a_lower_bound_only_raises_the_version_but_the_engine_may_report_a_downgrade():
    engine = await site()
    await engine.run()
    warning = engine.cluster.part(ContainerNames).dns_warning
    warning.docker_is(28)
    warning.docker_is_at_least(20)
    warning.review()
    assert engine.cluster.alarms[ALARM.code].endswith("--dns 169.254.53.53"), "the host has no resolver"
    warning.docker_is(27)
    warning.review()
    assert ALARM.code not in engine.cluster.alarms


async def test_an_interface_name_is_refused_since_docker_would_not_apply_it():
    engine = await site()
    assert "interface_name" in (await engine.run(**{cnm.IFNAME: "lan0"}))["Err"]
    assert engine.endpoints() == []


@pytest.mark.parametrize("order", [(4, 6), (6, 4)])
async def test_two_gateways_of_a_container_publish_a_port_each_in_its_family(order):
    engine = await site()
    await blue(engine.cluster, "six", subnets=("fd00:6::/64",))
    await engine.create(NET2, {"network": "six"}, {"network": "six"}, pool=None, v6="")
    ids = {4: {"NetworkID": NET, "EndpointID": EP}, 6: {"NetworkID": NET2, "EndpointID": EP2}}
    for family in order:
        await engine.run(
            ids[family]["EndpointID"], ids[family]["NetworkID"], families=(family,), name=f"v{family}"
        )
        options = {cnm.PORTMAP: [{"Proto": 6, "Port": 80, "HostPort": 8080}]}
        if family == order[1] == 4:
            options[cnm.IPV4_GATEWAY_ONLY] = True
        await engine.well("NetworkDriver.ProgramExternalConnectivity", ids[family] | {"Options": options})

    def published():
        return {each.name: each.published for each in engine.cluster.endpoints.values()}

    assert published() == {"v4": ("0.0.0.0:8080:80/tcp",), "v6": ("[::]:8080:80/tcp",)}
    await engine.well("NetworkDriver.RevokeExternalConnectivity", ids[6])
    assert published() == {"v4": ("0.0.0.0:8080:80/tcp", "[::]:8080:80/tcp"), "v6": ()}
    await engine.well("NetworkDriver.RevokeExternalConnectivity", ids[4])
    assert published() == {"v4": (), "v6": ()}
