"""What the feeds tell Traefik and Prometheus, and who may read them."""

import json

import pytest
from msgspec.structs import replace

from meshd.config import FeedSettings
from meshd.core.node.sync_status import ROLLED_BACK
from meshd.errors import BadRequest, Forbidden, NotFound, Unavailable
from meshd.features.feeds import documents
from meshd.features.feeds.feature import CONTESTED
from meshd.features.services import manage
from meshd.features.services.model import labelspec, records, spec
from meshd.features.services.model.spec import ServiceRequest, ServiceUpdate
from meshd.model import Kind, text_id, text_ip
from meshd.system.http.errors import WrongMethod
from meshd.system.http.exchange import Request
from tests.support.attaching import ask, made
from tests.support.operations import set_draining
from tests.support.world import World, attach

HOST = "169.254.53.53"
SHOP = "Host(`shop.example.com`)"
NOT_NAMES = [
    "a.example`) || PathPrefix(`/", "{{env}}", "*.example.com", "a.example/x", "a.example:443", "a.example\n",
    "https://a.example", "a..example", "-a.example", "bücher.example", "\u212a.example", "", "a" * 64, "a." * 127 + "a",
]  # fmt: skip


@pytest.fixture
async def world(autojump_clock):
    found = World(2)
    one = found.hosts[0]
    one.use(replace(one.settings, feeds=FeedSettings(traefik=True, prometheus=True)))
    await made(one)
    await made(one, "red", subnet="10.2.0.0/24")
    return found


async def get(host, feed, source=HOST, method="GET", **query):
    response = await host.features.feeds.documents.answer(
        source, Request(None, method, f"/{feed}", query, b"")
    )
    return json.loads(response.body)


async def routes(host, *args, **query):
    """Return the URLs of each rule's servers."""
    http = (await get(host, "traefik", *args, **query))["http"]
    return {
        router["rule"]: {
            each["url"] for each in http["services"][router["service"]]["loadBalancer"]["servers"]
        }
        for router in http.get("routers", {}).values()
    }


async def serve(host, name="web", network="blue", https=("shop.example.com",), ports=("53/udp", "80:8000")):
    host.world.time += 1
    await manage.create(host.features.services.ctx, ServiceRequest(network, name, ports, https=https))


def ip(attached):
    return text_ip(attached.endpoint.ips[0])


def urls(*backends):
    return {f"http://{ip(each)}:8000" for each in backends}


def warning(host):
    (job,) = (job for job in host.hooks.jobs if getattr(job.run, "__name__", "") == "check_host_names")
    job.run()
    return host.alarms.get(CONTESTED.code, "")


async def test_a_route_leads_to_the_backends_that_take_connections(world):
    one, two = world.hosts
    here, there = await attach(one, ask(name="web")), await attach(two, ask(name="web"))
    await serve(two)
    await serve(two, "db", https=())
    assert await routes(one) == {SHOP: urls(here, there)}
    world.down.add(two.me)
    assert await routes(one) == {SHOP: urls(here)}
    world.down.discard(two.me)
    await set_draining(one, here.id, draining=True)
    await manage.update(
        one.features.services.ctx, "web", ServiceUpdate(https=("WWW.example.com", "shop.example.com"))
    )
    assert await routes(one) == {SHOP: urls(there), "Host(`www.example.com`)": urls(there)}
    await manage.update(one.features.services.ctx, "web", ServiceUpdate(https=()))
    assert await routes(one) == {}


async def test_the_older_service_keeps_a_contested_name_even_without_backends(world):
    one, two = world.hosts
    await serve(one)
    intruder = await attach(two, ask("red", name="web"))
    await serve(two, network="red", https=("shop.example.com", "blog.example.com"))
    assert await routes(one) == {SHOP: set(), "Host(`blog.example.com`)": urls(intruder)}
    assert "blue/web and red/web both claim the host name shop.example.com" in warning(one)
    await manage.remove(one.features.services.ctx, "blue/web")
    assert await routes(one) == {SHOP: urls(intruder), "Host(`blog.example.com`)": urls(intruder)}
    assert not warning(one)


async def test_a_service_without_backends_is_advised_to_give_up_a_contested_name(world):
    one, _ = world.hosts
    await serve(one, "old")
    new = await attach(one, ask(name="new"))
    await serve(one, "new")
    assert warning(one).endswith("no backends; if that is meant: meshctl service update blue/old --no-https")
    await manage.update(one.features.services.ctx, "blue/old", ServiceUpdate(https=()))
    assert await routes(one) == {SHOP: urls(new)}
    assert not warning(one)


async def test_one_container_may_serve_its_name_on_two_networks(world):
    one, _ = world.hosts
    blue = await attach(one, ask(name="web"))
    red = await attach(one, ask("red", ifname="eth1", name="web"))
    await serve(one)
    await serve(one, network="red")
    assert await routes(one) == {SHOP: urls(blue)}
    assert await routes(one, network="red") == {SHOP: urls(red)}
    assert not warning(one)


@pytest.mark.parametrize("name", NOT_NAMES)
def test_only_a_plain_dns_name_is_a_host_name(name):
    with pytest.raises(BadRequest, match="not a valid host name"):
        spec.parse_settings(ServiceRequest("blue", "web", ("80",), https=(name,)))


def test_the_label_takes_host_names_for_a_tcp_port():
    assert labelspec.parse("80 https=B.example https=a.example", "web").settings.https == (
        "a.example",
        "b.example",
    )
    with pytest.raises(BadRequest, match="no TCP port"):
        labelspec.parse("53/udp https=a.example", "web")


async def test_an_invalid_name_in_another_hosts_record_stays_out_of_the_rules(world):
    one, two = world.hosts
    await serve(two)
    (item,) = two.store.live(Kind.SERVICE)
    settings = spec.settings_of(item.body)._replace(https=(*NOT_NAMES, "shop.example.com"))
    await two.writer.commit([records.updated_record(item, settings, two.me)])
    assert next(one.store.live(Kind.SERVICE)).body.https == settings.https
    assert await routes(one) == {SHOP: set()}


async def test_prometheus_gets_an_endpoints_facts_and_labels_as_meta_labels(world):
    one, two = world.hosts
    labels = {"metrics.port": "9100", "job": "other", "app.kubernetes.io/part-of": "shop"}
    web = await attach(two, ask(name="web1", aliases=("web", "www"), labels=labels))
    await serve(one)
    facts = {
        "endpoint": "web1", "endpoint_id": text_id(web.id), "network": "blue", "host": "host2", "ipv4": ip(web),
        "aliases": ",web,www,", "services": ",web,", "readiness": "ready", "label_metrics_port": "9100",
        "label_job": "other", "label_app_kubernetes_io_part_of": "shop",
    }  # fmt: skip
    group = {"targets": [f"{ip(web)}:9100"], "labels": {f"__meta_meshd_{key}": facts[key] for key in facts}}
    assert await get(one, "prometheus") == [group]
    world.down.add(two.me)
    assert await get(one, "prometheus") == [group], "so that Prometheus reports the target as down"


async def test_every_endpoint_is_listed_and_only_a_valid_port_joins_its_address(world, monkeypatch):
    one, _ = world.hosts
    monkeypatch.setattr(documents, "TARGETS_AT_ONCE", 2)
    assert await get(one, "prometheus") == []
    ports = ("", "0", "65536", "80@example.com", "80/path")
    found = [
        await attach(one, ask(cookie=n + 1, labels={"metrics.port": port})) for n, port in enumerate(ports)
    ]
    assert sorted(group["targets"] for group in await get(one, "prometheus")) == sorted(
        [ip(e)] for e in found
    )


async def test_a_container_sees_only_its_own_networks_and_a_stranger_nothing(world):
    one, two = world.hosts
    reader = await attach(one, ask("red", name="reader"))
    await attach(two, ask(name="web"))
    await serve(two)
    assert await routes(one, ip(reader)) == {}
    assert [group["targets"] for group in await get(one, "prometheus", ip(reader))] == [[ip(reader)]]
    with pytest.raises(NotFound, match="on no network 'blue'"):
        await get(one, "prometheus", ip(reader), network="blue")
    with pytest.raises(Forbidden):
        await get(one, "prometheus", "192.0.2.254")


async def test_a_feed_is_off_by_default_and_refuses_what_it_does_not_offer(world):
    one, two = world.hosts
    for feed in ("traefik", "prometheus"):
        with pytest.raises(NotFound, match="is off"):
            await get(two, feed)
    with pytest.raises(WrongMethod):
        await get(one, "traefik", method="POST")
    with pytest.raises(NotFound, match="only /traefik"):
        await get(one, "v1/status")
    with pytest.raises(BadRequest, match="'port' is unknown"):
        await get(one, "prometheus", port="80")


async def test_a_host_that_has_lost_records_serves_no_incomplete_feed(world):
    one, _ = world.hosts
    one.alarms.report(ROLLED_BACK("old state"))
    with pytest.raises(Unavailable):
        await get(one, "traefik")
    one.alarms.clear(ROLLED_BACK)
    assert await routes(one) == {}
