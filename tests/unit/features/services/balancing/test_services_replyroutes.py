"""Which containers get source routing for their published services, and the alarm if that fails."""

import trio

from meshd.features.services import manage
from meshd.features.services.balancing.replyroutes import NO_REPLY_ROUTE, PATIENCE_S, ReplyRoutes
from meshd.features.services.model.spec import ServiceRequest, ServiceUpdate
from tests.support.attaching import ask, made
from tests.support.world import World, attach


async def test_published_backends_on_several_networks_get_rules_or_are_reported(autojump_clock, nursery):
    (host,) = World().hosts
    services, asked, error = host.features.services, {}, "the helper is down"

    async def install(namespace, ways):
        asked[namespace] = ways
        return error

    routes = ReplyRoutes(host, services.service_table, install)
    nursery.start_soon(routes.run)
    await made(host)
    for name, networks in (("single", 1), ("double", 2)):
        attached = await attach(host, ask("blue", 100 + networks, name=name, labels={"app": "web"}))
        routes.container_changed([attached.id], name, networks)
    await manage.create(services.ctx, ServiceRequest("blue", "web", ("53:5353/udp",), ("app=web",)))
    await trio.sleep(1)
    assert not asked

    await manage.update(services.ctx, "web", ServiceUpdate(published=("1053:53/udp",)))
    await trio.sleep(PATIENCE_S / 2)
    assert [*asked] == ["double"]
    assert (5353, 5353) in [rule.ports for rule in asked["double"][0].rules]
    assert not host.alarms.is_active(NO_REPLY_ROUTE)
    await trio.sleep(PATIENCE_S)
    assert "no replies from double," in host.alarms[NO_REPLY_ROUTE.code]
    error = ""
    await trio.sleep(PATIENCE_S)
    assert not host.alarms.is_active(NO_REPLY_ROUTE)
