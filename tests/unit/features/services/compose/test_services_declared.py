"""Services that containers declare in a label: their backends, and how they follow the label."""

import itertools
from ipaddress import ip_address
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from dns.message import from_wire, make_query
from msgspec.structs import replace

from meshd.core.state import compose
from meshd.errors import Conflict
from meshd.features.diagnose.trace import backends
from meshd.features.dns import message
from meshd.features.endpoints import amend
from meshd.features.endpoints.detach import detach
from meshd.features.networks.networks import ensure_default_bridge
from meshd.features.services import manage
from meshd.features.services.compose.declared import NOT_APPLIED
from meshd.features.services.compose.projects import SHARED_NAME
from meshd.features.services.compose.volumes import SPLIT_DATA
from meshd.features.services.model.records import SettingsSource
from meshd.features.services.model.spec import ServiceRequest, ServiceUpdate
from meshd.model import UNKNOWN_NETNS
from meshd.runtimes.docker.containers.describe import EndpointMetadataWriter
from meshd.runtimes.docker.helper.engine import ContainerFacts
from meshd.system.kernel.host.lanaddresses import Survey
from meshd.system.kernel.host.sockets import Listener
from tests.support.api_site import Site as ApiSite
from tests.support.applying import apply, export
from tests.support.attaching import ask, made
from tests.support.world import World, attach
from tests.unit.features.diagnose.asking import ends

PUBLIC, OPEN = "80 publish=8080:80", ("8080:80/tcp",)


class Site:
    """Three hosts on which Compose runs containers. Each step lets all hosts apply the labels."""

    def __init__(self):
        self.world, self._numbers, self._hosts = World(3), itertools.count(1), {}
        self.one, self.two, self.three = self.world.hosts
        for host in self.world.hosts:
            host.node.in_sync = lambda _now: True

    async def up(
        self,
        host,
        label,
        of="shop/web",
        *,
        network="front",
        one_off=False,
        earlier=False,
        settle=True,
        mounts=(),
        more=(),
    ):
        """Start a container. With ``earlier``, its record is what an earlier version of meshd writes."""
        self.world.time += 1
        (project, service), number = of.split("/"), next(self._numbers)
        id_ = (
            await attach(host, ask(network, UNKNOWN_NETNS, "eth"), f"docker/n/{number}", labels_pending=True)
        ).id
        labels = {compose.PROJECT: project, compose.SERVICE: service, compose.ONE_OFF: str(one_off)}
        labels |= {"meshd.service": label} if label else {}
        await EndpointMetadataWriter(host).apply(
            [
                ContainerFacts(
                    str(number),
                    f"{project}-{number}",
                    (service,),
                    labels=labels | dict(more),
                    mounts=dict(mounts),
                )
            ]
        )
        if earlier:
            await amend.update_endpoint_record(host, id_, lambda endpoint: replace(endpoint, declares=None))
        self._hosts[id_] = host
        if settle:
            await self.settle()
        return id_

    async def down(self, id_):
        await detach(self._hosts[id_].features.endpoints.ctx, id_)
        await self.settle()

    async def recreate(self, id_, label, of="shop/web", **how):
        await self.down(id_)
        return await self.up(self._hosts[id_], label, of, **how)

    async def settle(self):
        for host in self.world.hosts * 2:
            await host.features.services.declared.apply()
            await host.features.services.projects.review()
            host.features.services.volumes.review()

    def service(self, name="web", host=None):
        return next(
            (
                each
                for each in (host or self.three).features.services.service_table.values()
                if each.name == name
            ),
            None,
        )

    def backends(self, name="web"):
        return {
            each.id
            for each in self.three.features.services.service_table.backends(
                manage.find(self.three, self.three.features.services.service_table, name)
            )
        }

    def alarm(self, kind=NOT_APPLIED, host=None):
        return (host or self.three).alarms.get(kind.code, "")

    async def prune(self, text="[network.front]\n"):
        return (await apply(self.three, text, prune=True)).changes


@pytest.fixture
async def site():
    found = Site()
    await made(found.one, "front")
    return found


async def test_only_long_running_containers_that_declare_a_service_are_its_backends(site):
    shop = {await site.up(site.one, PUBLIC), await site.up(site.two, PUBLIC)}
    blog = await site.up(site.two, "blog 80", "blog/web")
    await site.up(site.two, "", "wiki/web")
    await site.up(site.two, "80 pubilsh=1", "forum/web")
    await site.up(site.one, PUBLIC, one_off=True)
    await attach(site.one, ask("front", name="web"))
    await attach(site.one, ask("front", UNKNOWN_NETNS, "eth", name="web"), "docker/n/x", labels_pending=True)
    await site.settle()
    assert (site.backends(), site.backends("blog")) == (shop, {blog})
    assert not site.three.alarms
    await manage.update(site.three.features.services.ctx, "web", ServiceUpdate(affinity=True))
    assert site.backends() == shop


async def test_a_labels_lan_address_is_applied_and_removed_with_the_label(site):
    for host in site.world.hosts:
        host.kernel.lan_addresses = SimpleNamespace(survey=lambda *_: Survey({}, {}, {}))
    site.world.down.add(site.two.me)  # the address may be on this host's subnet, so it is accepted
    web = await site.up(site.one, f"{PUBLIC} lan-address=192.0.2.50")
    assert site.service().lan_addresses == ("192.0.2.50",)
    await site.recreate(web, PUBLIC)
    assert (site.service().lan_addresses, site.alarm()) == ((), "")


async def test_a_label_with_a_taken_lan_address_leaves_the_working_one(site):
    taken = {bytes((192, 0, 2, 1)): "an address"}
    for host in site.world.hosts:
        host.kernel.lan_addresses = SimpleNamespace(survey=lambda *_: Survey({}, {}, taken))
    site.world.down.add(site.two.me)
    web = await site.up(site.one, f"{PUBLIC} lan-address=192.0.2.50")
    await site.recreate(web, f"{PUBLIC} lan-address=192.0.2.1")
    assert site.service().lan_addresses == ("192.0.2.50",)
    assert "cannot update service" in site.alarm(host=site.one)


async def test_trace_does_not_blame_the_alias_of_a_container_that_declares_nothing(site):
    await site.down(await site.up(site.one, "80"))
    await site.up(site.one, "", "blog/web")
    step = backends.no_backends_fault(site.one, site.service(), "refused")
    assert step.detail.endswith("has a label meshd.service that declares web")


async def test_all_hosts_report_projects_that_declare_one_service(site):
    shop, blog = await site.up(site.one, "80"), await site.up(site.two, "80", "blog/web")
    assert site.backends() == {shop, blog}
    for host in site.world.hosts:
        assert "projects blog, shop each claim the name front/web" in site.alarm(SHARED_NAME, host)
    await site.recreate(blog, "blog 80", "blog/web")
    assert not site.alarm(SHARED_NAME)


async def test_projects_that_share_a_compose_service_name_are_reported_until_a_selector_chooses(site):
    await site.up(site.one, "", "shop/db")
    await site.up(site.two, "", "blog/db", one_off=True)
    assert not site.alarm(SHARED_NAME)
    await site.up(site.two, "", "blog/db")
    assert "front/db" in site.alarm(SHARED_NAME)
    await manage.create(site.one.features.services.ctx, ServiceRequest("front", "db", ("5432",)))
    await site.settle()
    assert "front/db" in site.alarm(SHARED_NAME)
    await manage.update(
        site.one.features.services.ctx, "db", ServiceUpdate(selector=(f"{compose.PROJECT}=shop",))
    )
    await site.settle()
    assert not site.alarm(SHARED_NAME)


async def test_projects_whose_labels_name_their_own_services_are_not_reported(site):
    await site.up(site.one, "shop 80")
    await site.up(site.two, "blog 80", "blog/web")
    assert not site.three.alarms


async def test_a_service_follows_the_label_at_the_end_of_a_rolling_update(site):
    old = f"{PUBLIC} check=tcp affinity https=shop.example.com"
    first, second = await site.up(site.one, old), await site.up(site.two, old)
    before = site.service()
    await site.recreate(first, "80:8000")
    assert site.service() == before
    for host in site.world.hosts:
        assert "shop-3 on host1 has 'web 80:8000/tcp'" in site.alarm(host=host)
        assert "shop-2 on host2 has 'web 80:80/tcp publish=8080:80/tcp" in site.alarm(host=host)
    await amend.update_endpoint_record(
        site.two, second, lambda endpoint: replace(endpoint, health="stopping")
    )
    await site.settle()
    after = site.service()
    assert (after.ports, after.published, after.https) == (("80:8000/tcp",), (), ())
    assert (after.check, after.affinity, after.ips) == ("", False, before.ips)
    assert not any(host.alarms for host in site.world.hosts)


async def test_labels_that_differ_only_in_spelling_agree(site):
    await site.up(site.one, "80 81 publish=8080:80 publish=81 check=http")
    await site.up(site.two, "WEB check=http:/ 80:80/tcp publish=81:81 81 publish=8080:80 network=front")
    assert not site.alarm()


async def test_a_label_is_applied_without_waiting_for_the_periodic_job(site):
    async with trio.open_nursery() as site.world.nursery:
        await site.up(site.one, "80", settle=False)
        await trio.testing.wait_all_tasks_blocked()
        assert site.service().ports == ("80:80/tcp",)
        site.world.nursery.cancel_scope.cancel()


async def test_neither_side_of_a_partition_changes_the_service(site):
    first, _ = await site.up(site.one, PUBLIC), await site.up(site.two, PUBLIC)
    site.world.cut_off.add(site.two.me)
    await site.recreate(first, "80")
    assert [site.service(host=host).published for host in site.world.hosts] == [OPEN] * 3
    assert "on host2 (unreachable) has" in site.alarm()


async def test_a_service_that_was_changed_by_hand_follows_again_once_it_equals_the_label(site):
    web = await site.up(site.one, PUBLIC)
    await manage.update(site.two.features.services.ctx, "web", ServiceUpdate(check="tcp"))
    web = await site.recreate(web, "80")
    assert (site.service().published, site.service().check) == (OPEN, "tcp")
    assert site.alarm().endswith(
        "by hand; to apply the label: meshctl service update front/web --no-publish --no-check"
    )
    await manage.update(site.two.features.services.ctx, "web", ServiceUpdate(published=(), check=""))
    await site.settle()
    await site.recreate(web, "81")
    assert (site.service().ports, site.alarm()) == (("81:81/tcp",), "")


async def test_a_label_never_takes_over_a_service_that_was_created_by_hand(site):
    await manage.create(
        site.one.features.services.ctx, ServiceRequest("front", "web", ("80",), published=OPEN)
    )
    web, other = await site.up(site.one, PUBLIC), await site.up(site.two, "")
    assert (site.backends(), site.alarm()) == ({web, other}, "")
    await site.recreate(web, "80")
    assert site.service().published == OPEN
    assert site.alarm().endswith("--no-publish")


async def earlier_service(site):
    """Create the service of the label PUBLIC as an earlier version does: without a source."""
    await manage.create(
        site.one.features.services.ctx,
        ServiceRequest("front", "web", ("80",), published=OPEN),
        SettingsSource(),
    )


async def test_a_service_of_an_earlier_version_is_adopted_if_it_equals_the_label(site):
    await earlier_service(site)
    await site.up(site.two, "blog 80", "blog/web")
    web = await site.up(site.one, PUBLIC)
    assert site.backends() == {web}
    await site.recreate(web, "80")
    assert site.service().published == ()


async def test_a_service_of_an_earlier_version_that_differs_is_only_reported(site):
    await earlier_service(site)
    await site.up(site.one, "80")
    assert (site.service().published, site.service().label) == (OPEN, "")
    assert site.alarm().endswith("--no-publish")


async def test_a_service_of_an_earlier_version_keeps_backends_of_other_runtimes(site):
    await earlier_service(site)
    other = (await attach(site.two, ask("front", name="web"))).id
    web = await site.up(site.one, PUBLIC)
    assert site.backends() == {web, other}


async def test_a_container_on_an_earlier_version_stays_a_backend_and_holds_the_settings(site):
    web, old = await site.up(site.one, PUBLIC), await site.up(site.two, PUBLIC, earlier=True)
    assert (site.backends(), site.alarm()) == ({web, old}, "")
    web = await site.recreate(web, "80")
    assert site.service().published == OPEN
    assert "shop-2 on host2 has an unknown label" in site.alarm()
    await site.down(web)
    assert await site.prune() == []
    await site.recreate(old, "80")
    assert site.service().published == ()


async def test_deleting_the_label_removes_the_service_but_stopping_or_a_typing_error_does_not(site):
    first, second = await site.up(site.one, PUBLIC), await site.up(site.two, PUBLIC)
    first = await site.recreate(first, "")
    assert "shop-3 on host1 has none" in site.alarm()
    await site.down(first)
    await site.up(site.one, "", "blog/web")
    await site.up(site.one, PUBLIC, one_off=True)
    second = await site.recreate(second, "80 pubilsh=8080:80")
    assert site.service().published == OPEN
    await site.recreate(second, "")
    assert site.service() is None


async def test_replicas_that_declare_a_service_each_keep_them_over_a_restart(site):
    first = await site.up(site.one, "db1 5432", "shop/db")
    await site.up(site.two, "db2 5432", "shop/db")
    before = site.service("db1")
    await site.recreate(first, "db1 5432", "shop/db")
    assert site.service("db1") == before
    assert not site.three.alarms


async def test_a_renamed_service_takes_the_port_from_its_own_project_only(site):
    await site.down(await site.up(site.one, PUBLIC))
    blog = await site.up(site.one, PUBLIC, "blog/app")
    assert "published by service front/web" in site.alarm(host=site.one)
    await site.down(blog)
    await site.up(site.one, PUBLIC, "shop/www")
    assert (site.service().published, site.service("www").published) == ((), OPEN)


@pytest.mark.parametrize(("successor", "kept"), [("shop/www", ()), ("blog/www", ("shop.example.com",))])
async def test_a_renamed_service_takes_the_host_name_from_its_own_project_only(site, successor, kept):
    await site.down(await site.up(site.one, "80 https=old.example.com https=shop.example.com"))
    await site.up(site.one, "80 https=shop.example.com", successor)
    assert site.service().https == ("old.example.com", *kept)
    assert site.service("www").https == ("shop.example.com",)


async def test_two_services_can_swap_their_ports(site):
    web, api = await site.up(site.one, PUBLIC), await site.up(site.two, "80 publish=9090:80", "shop/api")
    await site.recreate(web, "80 publish=9090:80")
    assert "cannot update service web" in site.alarm(host=site.one)
    assert site.service().published == ()
    await site.recreate(api, PUBLIC, "shop/api")
    assert (site.service().published, site.service("api").published) == (("9090:80/tcp",), OPEN)


async def test_a_removed_service_comes_back_only_while_a_container_declares_it(site):
    web = await site.up(site.one, PUBLIC)
    await manage.remove(site.three.features.services.ctx, "web")
    await site.settle()
    assert (site.service().published, site.backends()) == (OPEN, {web})
    newer = await site.up(site.two, "80 publish=9090:80")
    await manage.remove(site.three.features.services.ctx, "web")
    await site.settle()
    assert site.service().published == (), "while the labels disagree, neither port is opened"
    await site.down(web)
    assert site.service().published == ("9090:80/tcp",)
    await site.down(newer)
    await manage.remove(site.three.features.services.ctx, "web")
    await site.settle()
    assert site.service() is None


async def test_rm_and_apply_refuse_to_remove_a_service_that_a_container_declares(site):
    await apply(site.three, "[network.front.service.web]\nports = 81")
    web = await site.up(site.one, PUBLIC)
    api = ApiSite(world=site.world)
    with pytest.raises(Conflict, match=r"declare it: shop-1 on host1; nothing was changed"):
        await apply(site.three, "[network.front]")
    assert (await api.ask("DELETE", "/v1/services/web"))[0] == 409
    assert site.service() is not None
    await site.down(web)
    assert (await api.ask("DELETE", "/v1/services/web"))[0] == 200
    await site.up(site.two, PUBLIC, settle=False)
    assert (await api.ask("DELETE", "/v1/services/web"))[0] == 409


async def test_prune_spares_a_service_while_a_container_on_any_host_declares_it(site):
    web = await site.up(site.one, PUBLIC)
    before = site.service()
    assert await site.prune() == []
    assert site.service() == before
    await site.down(web)
    assert [each.name for each in await site.prune()] == ["front/web"]


async def test_prune_spares_a_declared_service_of_the_built_in_network(site):
    await ensure_default_bridge(site.three)
    await site.up(site.three, "80", network="bridge")
    assert await site.prune() == []
    assert site.service() is not None


async def test_export_leaves_a_service_to_its_label_unless_it_was_changed_by_hand(site):
    web = await site.up(site.one, PUBLIC)
    saved = (await export(site.three)).toml
    await site.recreate(web, "80")
    assert await site.prune(saved) == []
    await manage.update(site.one.features.services.ctx, "web", ServiceUpdate(affinity=True))
    assert "[network.front.service.web]" in (await export(site.three)).toml


async def names_for(site, *projects):
    """Start a caller for each project, and return a function that resolves and traces a name for one."""
    callers = {of: await site.up(site.three, "", f"{of}/cron") for of in projects}
    directory = site.three.features.dns.resolver.directory
    await directory.load()

    async def resolved(project, name):
        client, query = directory.container(frozenset([callers[project]])), make_query(name, "A").to_wire()
        reply = from_wire(directory.reply_to(client, message.read(query), tcp=False).pack(query))
        found = {each.address for each in reply.answer[0]}
        if "." not in name:
            traced = await ends(site.three, callers[project].hex(), name)
            assert found == {traced.target.ip, *(each.end.ip for each in traced.replicas)}
        return sorted(ip_address(each).packed for each in found)

    return resolved


async def test_a_short_name_leads_to_the_containers_of_the_callers_project(site):
    ips = [site.one.endpoints[await site.up(site.one, "", f"{of}/web")].ips[0] for of in ("shop", "blog")]
    resolved = await names_for(site, "shop", "blog", "wiki")
    assert [await resolved(of, "web") for of in ("shop", "blog", "wiki")] == [ips[:1], ips[1:], ips]


async def test_a_project_keeps_the_short_name_of_its_own_container_beside_another_projects_service(site):
    await site.up(site.one, "80")
    blog = await site.up(site.two, "", "blog/web")
    resolved = await names_for(site, "shop", "blog", "wiki")
    service, own = [site.service().ips[0]], [site.two.endpoints[blog].ips[0]]
    assert [await resolved(of, "web") for of in ("shop", "blog", "wiki")] == [service, own, service]
    assert [await resolved("blog", name) for name in ("web.front", "web.front.mesh.internal")] == [
        own,
        service,
    ]


DATA = {"/data": "volume"}


@pytest.mark.parametrize("label", ["", "5432"])
async def test_a_service_with_data_on_two_hosts_is_reported_until_one_is_removed_or_it_is_meant(site, label):
    await site.up(site.one, label, "shop/db", mounts=DATA)
    await site.up(site.one, label, "shop/db", mounts=DATA)
    await site.up(site.two, label, "shop/db", mounts=DATA, one_off=True)
    await site.up(site.two, "", "blog/db", mounts=DATA)
    assert not site.alarm(SPLIT_DATA)
    moved = await site.up(site.two, label, "shop/db", mounts=DATA)
    for host in site.world.hosts:
        assert "service shop/db runs on host1, host2 with a volume at '/data'" in site.alarm(SPLIT_DATA, host)
    await site.down(moved)
    assert not site.alarm(SPLIT_DATA)
    await site.up(site.two, label, "shop/db", mounts=DATA, more={"meshd.label.volumes": "per-host"})
    assert not site.alarm(SPLIT_DATA)


@pytest.mark.parametrize(
    ("path", "kind", "reported"),
    [
        ("/srv/uploads", "volume", True),
        ("/etcd", "volume", True),
        ("/var/lib/mysql", "bind", True),
        ("/usr/share/elasticsearch/data", "bind", True),
        ("/var/cache/nginx", "volume", False),
        ("/etc/nginx/conf.d", "volume", False),
        ("/usr/share/nginx/html", "bind", False),
        ("/data/config.yml", "bind", False),
        ("/var/run/docker.sock", "bind", False),
    ],
)
async def test_only_mounts_for_data_are_reported(site, path, kind, reported):
    for host in (site.one, site.two):
        await site.up(host, "", mounts={path: kind})
    assert bool(site.alarm(SPLIT_DATA)) == reported


@pytest.mark.parametrize("selector", [(), (f"{compose.SERVICE}=web",)], ids=["alias", "selector"])
async def test_a_service_created_by_hand_skips_one_off_containers(site, selector):
    await manage.create(site.one.features.services.ctx, ServiceRequest("front", "web", ("80",), selector))
    await site.up(site.one, "", one_off=True)
    assert "mistyped" not in backends.no_backends_fault(site.one, site.service(), "refused").remedy
    web = await site.up(site.two, "")
    assert site.backends() == {web}


async def test_label_closes_its_dropped_port_but_opens_none_while_a_member_is_too_old(site):
    container = await site.up(site.one, PUBLIC)
    site.world.announce_capabilities(site.three, ())
    await site.recreate(container, "80 publish=9090:80")
    assert site.service().published == ()
    assert any(text.endswith("before 0.2.1807; upgrade meshd there") for text in site.one.alarms.values())


async def test_a_port_is_open_on_the_hosts_that_any_replicas_label_names(site):
    old = await site.up(site.one, f"{PUBLIC}@host1")
    await site.up(site.two, f"{PUBLIC}@host2,host3")
    assert (site.service().published, site.alarm()) == (("8080:80/tcp@host1,host2,host3",), "")
    await site.down(old)
    assert site.service().published == ("8080:80/tcp@host2,host3",)


async def test_a_port_stays_open_on_its_hosts_if_it_is_taken_on_a_new_one(site):
    await site.up(site.one, f"{PUBLIC}@host1")
    site.two.kernel.sockets.append(Listener(6, (4,), None, 8080, 0))
    await site.up(site.two, f"{PUBLIC}@host1,host2")
    assert site.service().published == ("8080:80/tcp@host1",)
    assert "taken on host2" in site.alarm(host=site.two)


@pytest.mark.parametrize("prune", [True, False])
async def test_a_declared_service_that_is_deleted_from_a_file_returns_to_its_label(site, prune):
    await site.up(site.one, PUBLIC)
    await apply(site.one, "[network.front.service.web]\nports = 80\npublish = '9090:80'")
    await site.up(site.two, PUBLIC)
    await apply(site.one, "[network.front]", prune=prune)
    await site.settle()
    assert site.service().published == OPEN
    assert site.backends()
    assert not (await apply(site.one, "[network.front]", prune=prune)).changes


async def test_a_files_first_run_spares_declared_services_even_if_their_containers_are_gone(site):
    await site.up(site.one, PUBLIC)
    await site.down(await site.up(site.one, "blog 80", "blog/web"))
    assert not (await apply(site.one, "[network.front]")).changes


async def test_export_and_apply_keep_the_hosts_of_a_port(site):
    text = '[network.front.service.db]\nports = ["80"]\npublish = ["8080:80@host2,host1"]\n'
    await apply(site.one, text)
    assert "8080:80/tcp@host1,host2" in (await export(site.one)).toml
    await apply(site.one, text.replace("host1", "host3"))
    assert site.service("db").published == ("8080:80/tcp@host2,host3",)
