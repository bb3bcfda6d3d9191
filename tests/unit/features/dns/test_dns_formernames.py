"""The names that a network has had get no address, also not in a search domain."""

from types import SimpleNamespace

import dns.message
import dns.rrset
import pytest
import trio
import trio.testing

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import NotFound
from meshd.features.diagnose.doctor import nameclashes
from meshd.features.diagnose.trace.ends import ends
from meshd.features.dns import formernames, records
from meshd.features.dns.formernames import HOUR_MS, KEEP_DAYS, NAMES_MAX, FormerNames
from meshd.features.dns.searchguard import SEARCH_S
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.features.services import manage
from meshd.features.services.model.spec import ServiceRequest
from meshd.model import Endpoint, Network, text_ip
from meshd.system.agent.clock import Clock
from tests.support.cluster import BOOT
from tests.support.world import World, attach

NET = b"n" * 16
RELAYED = None
OUTSIDE = "192.0.2.9"
DAY_S = 86_400


class Site:
    """Two hosts with the search domain corp.example. The callers are on the first."""

    def __init__(self):
        self.here, self.there = World(2).hosts
        self.resolver = self.here.features.dns.resolver
        self.resolver.directory.resolvers.search = self.resolver.directory.resolvers.guarded = [
            "corp.example"
        ]
        self.ips = {}

    async def start(self, host, name, network="blue", **more):
        made = await attach(
            host, AttachRequest(network, Netns(len(self.ips) + 1, BOOT), "eth0", name=name, **more)
        )
        self.ips[name] = text_ip(made.endpoint.ips[0])
        await self.resolver.directory.load()
        return made.id

    async def stop(self, id_):
        before = self.here.endpoints[id_]
        await detach(self.there.features.endpoints.ctx, id_, force=True)
        self.resolver.changed(id_, before)
        self.resolver.directory.publish([id_])

    def ask(self, caller, name, kind="A"):
        """Return the addresses in meshd's reply, or RELAYED. Like the UDP server, prefer a cached reply."""
        query = dns.message.make_query(name, kind).to_wire()
        directory = self.resolver.directory
        cached = directory.replies.get((self.ips[caller], query[2:]))
        reply = cached.pack(query) if cached else directory.reply(self.ips[caller], query, tcp=False)
        return reply and [str(each) for rrset in dns.message.from_wire(reply).answer for each in rrset]


@pytest.fixture
async def site():
    site = Site()
    for number, name in enumerate(("blue", "red")):
        await networks.create_network(site.here, NetworkRequest(name, "overlay", (f"10.{number}.0.0/20",)))
    await site.start(site.here, "plain")
    await site.start(site.here, "ordered", cluster_search=True)
    return site


async def test_former_names_get_no_address_on_their_own_network(site):
    await site.start(site.here, "stranger", "red")
    await site.start(site.here, "web.shop.pod")
    await site.stop(await site.start(site.there, "DB", aliases=("data", "api.example.org")))
    for name in ("db", "data", "db.blue", "tasks.db", "db.corp.example", "db.blue.corp.example"):
        assert site.ask("plain", name) == site.ask("plain", name, "AAAA") == [], name
        assert site.ask("stranger", name) is site.ask("web.shop.pod", name) is RELAYED, name
    for name in ("api.example.org", "wiki", "db.red", "db.other.example"):
        assert site.ask("plain", name) is RELAYED, name


async def test_a_removed_services_name_gets_no_address(site):
    ctx = site.here.features.services.ctx
    await manage.create(ctx, ServiceRequest("blue", "api", ("80",)))
    await manage.remove(ctx, "api")
    assert site.ask("plain", "api") == []


async def test_a_static_name_overrides_a_former_one(site):
    await site.stop(await site.start(site.there, "db"))
    await records.add(site.here, records.RecordRequest("db", OUTSIDE))
    for caller, name in (("plain", "db"), ("plain", "db.corp.example"), ("ordered", "db.mesh.internal")):
        assert site.ask(caller, name) == [OUTSIDE]


async def test_only_a_search_that_follows_an_empty_answer_is_stopped(site):
    await site.start(site.here, "other", cluster_search=True)
    await site.stop(await site.start(site.there, "db"))
    for _ in range(2):  # the second time, the reply might come from the cache
        assert site.ask("ordered", "db.corp.example") is RELAYED
        assert site.ask("ordered", "db.mesh.internal") == site.ask("ordered", "db.corp.example") == []
        assert site.ask("other", "db.corp.example") is RELAYED
        site.here.world.time += SEARCH_S
    assert site.ask("ordered", "wiki.mesh.internal") == []
    assert site.ask("ordered", "wiki.corp.example") is RELAYED


async def test_a_container_without_ipv6_does_not_lead_to_the_outside_machines_ipv6_address(site):
    await site.start(site.there, "db")
    assert site.ask("ordered", "db.mesh.internal") == [site.ips["db"]]
    assert (
        site.ask("ordered", "db.mesh.internal", "AAAA")
        == site.ask("ordered", "db.corp.example", "AAAA")
        == []
    )
    assert site.ask("ordered", "db.corp.example") is RELAYED


async def test_a_trace_explains_a_former_name(site):
    await site.stop(await site.start(site.there, "db"))
    for name, is_explained in (("db", True), ("db.corp.example", True), ("wiki", False)):
        with pytest.raises(NotFound) as error:
            await ends(site.here.features.diagnose.context, "plain", name, None)
        assert ("meshctl dns add db ADDRESS" in error.value.hint) == is_explained


@pytest.mark.parametrize("wildcard", [None, "192.0.2.1"])
async def test_doctor_names_only_real_machines_that_are_hidden(site, monkeypatch, wildcard):
    async def ask(_servers, request, **_):
        reply = dns.message.make_response(dns.message.from_wire(request))
        name = reply.question[0].name
        if ip := OUTSIDE if str(name) in ("db.corp.example.", "git.corp.example.") else wildcard:
            reply.answer.append(dns.rrset.from_text(name, 9, "IN", "A", ip))
        return reply.to_wire()

    async def finding():
        (found,) = await nameclashes.find_hidden_machines(site.here, site.resolver)
        return found

    monkeypatch.setattr(nameclashes.client, "ask", ask)
    await site.start(site.here, "safe", "red", cluster_search=True)
    await site.start(site.there, "git", "red")
    assert (await finding()).state == "ok"
    db = await site.start(site.there, "db")
    assert f"db hides db.corp.example ({OUTSIDE}) from plain. " in (await finding()).detail
    await site.stop(db)
    assert (await finding()).state == "warn"
    await records.add(site.here, records.RecordRequest("db", OUTSIDE))
    assert (await finding()).state == "ok"


def clock():
    return Clock(wall_ms=lambda: int(trio.current_time() * 1000) + 100 * HOUR_MS)


def load(folder, network=NET):
    return FormerNames(str(folder), clock(), {network: Network("blue", "overlay", ())})


def remove(names, name, *, age_ms=0):
    created_ms = clock().wall_ms() - age_ms
    endpoint = Endpoint(NET, b"h" * 16, name, 1, (), bytes(6), "eth0", created_ms=created_ms)
    names.index(SimpleNamespace(former=endpoint, body=None))


@pytest.fixture
async def names(tmp_path, nursery, monkeypatch):
    async def run_here(function, *args):
        function(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_here)  # the clock would jump while a thread works
    names = load(tmp_path)
    nursery.start_soon(names.run)
    return names


async def test_a_name_expires_a_week_after_its_last_use(names, tmp_path, autojump_clock):
    remove(names, "db")
    remove(names, "web")
    await trio.sleep(3 * DAY_S)
    remove(names, "db")
    seen = []
    names.listeners.append(lambda: seen.append([*names.on(NET)]))
    await trio.sleep((KEEP_DAYS - 1) * DAY_S)
    assert seen == [["db"]]
    assert [*load(tmp_path).on(NET)] == ["db"]
    await trio.sleep(2 * DAY_S)
    assert seen == [["db"], []]


async def test_names_are_appended_and_survive_a_damaged_line(names, tmp_path):
    path = tmp_path / formernames.FILE
    remove(names, "db")
    await trio.testing.wait_all_tasks_blocked()
    with path.open("ab") as file:
        file.write(b'[1,"\xff\n')
    remove(names, "web")
    await trio.testing.wait_all_tasks_blocked()
    assert b"\xff" in path.read_bytes()
    assert {*load(tmp_path).on(NET)} == {"db", "web"}


async def test_a_recreated_network_keeps_its_former_names(names, tmp_path):
    remove(names, "db")
    await trio.testing.wait_all_tasks_blocked()
    assert [*load(tmp_path, b"r" * 16).on(b"r" * 16)] == ["db"]


async def test_generated_names_do_not_evict_others(names, tmp_path, autojump_clock):
    remove(names, "db")
    remove(names, "shop_db_1", age_ms=HOUR_MS)
    for number in range(3 * NAMES_MAX):
        remove(names, f"eager_turing{number}")
        if not number % 500:
            await trio.sleep(600)
    await trio.testing.wait_all_tasks_blocked()
    for each in (names, load(tmp_path)):
        assert {"db", "shop_db_1"} < {*each.on(NET)}
        assert len(each.on(NET)) <= NAMES_MAX
    assert len((tmp_path / formernames.FILE).read_bytes().splitlines()) <= NAMES_MAX
