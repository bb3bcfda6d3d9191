"""`apply` and `export`, on hosts in memory."""

import threading

import pytest

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import NotFound
from meshd.features.networks import networks, removal
from meshd.features.policy.explain import judging
from meshd.features.policy.manifest import section
from meshd.features.policy.model import requests
from meshd.model import Kind
from tests.lab.labtools import long_except
from tests.support import manual
from tests.support.attaching import made
from tests.support.policy_site import PolicySite, file

MANUAL = manual.page("docs/guides/apply.md")
EXAMPLE = manual.example(MANUAL, "version = 1")
BLUE = '[network.blue]\nsubnets = "10.1.0.0/24"\n'

EVERYTHING = """
[network.blue]
subnets = ["10.1.0.0/24", "fd01::/64"]
gateways = ["10.1.0.254"]
ip_range = ["10.1.0.0/25"]
exclude = ["10.1.0.9"]
mtu = 1300
vni = 5000
host_access = true
encrypted = true
options = { default-route = "no" }
labels = { "org.example.note" = " quoted \\"text\\" \u2013 with a dash", empty = "" }
isolate = [{ select = "name:sql", ingress = true, egress = true }, { select = "name:host", audit = true }, { select = "name:1.2", reject = true }]
allow = [{ from = "fd02::/64", to = "sql", ports = ["icmp", "53/udp", "100-200"] }, { from = "*", to = "name:host" }]
service.sql = { select = ["app=db", "tier=x"], ports = [5432, "53/udp"], publish = "15432:5432", check = "tcp", affinity = true }

[network."a.b"]
driver = "bridge"
internal = true
ipv6 = true
isolate = {}
service.web.ports = 80

[network.lan]
driver = "macvlan"
subnets = "198.51.100.0/24"
ip_range = "198.51.100.0/24"
parent = "eth1"
mode = "vepa"

[dns]
nas.lan = ["192.0.2.8", "2001:db8::8"]
"""


@pytest.fixture
def site():
    return PolicySite()


def changes(applied):
    return [(each["action"], each["kind"], each["name"]) for each in applied["changes"]]


async def error(site, text, **flags):
    found = await site.refused("POST", "apply", file(text, **flags))
    assert found["unchanged"]
    return found


async def test_the_manuals_example_prints_what_the_manual_says_and_a_second_run_writes_nothing(site):
    dry = await site.apply(EXAMPLE, dry_run=True)
    assert not site.cluster.disk.batches
    applied = await site.apply(EXAMPLE)
    assert applied == {**dry, "dry_run": False}
    printed = [f"+ {each['kind']} {each['name']}: {each['detail']}" for each in applied["changes"]]
    assert printed == manual.lines(MANUAL, r"\+ ")
    written = len(site.cluster.disk.batches)
    assert not changes(await site.apply(EXAMPLE, prune=True))
    assert len(site.cluster.disk.batches) == written
    assert (applied["tests"], applied["warnings"]) == (
        0,
        [line.removeprefix("warning: ") for line in manual.lines(MANUAL, "warning: ")][:2],
    )
    for name in ("web", "db"):
        await site.run(name, network="shop", app=name)
    assert await site.apply(EXAMPLE) == {"changes": [], "tests": 2, "dry_run": False, "warnings": []}


async def test_an_export_changes_nothing_here_and_recreates_everything_elsewhere(site):
    await site.apply(EVERYTHING)
    await site.ok("PATCH", "networks/blue", {"add_subnets": ["10.5.0.0/24", "fd05::/64"]})
    exported = await site.export()
    assert not changes(await site.apply(EVERYTHING, prune=True))
    assert not changes(await site.apply(exported, prune=True))
    fresh = PolicySite()
    await fresh.apply(exported)
    assert await fresh.export() == exported


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("newline", ["\r\n", "\r"])
async def test_a_file_is_read_however_it_was_saved(site, encoding, newline):
    saved = f"# Gr\u00fc\u00dfe\n{EXAMPLE}".replace("\n", newline).encode(encoding)
    assert await site.apply(saved, dry_run=True) == await site.apply(EXAMPLE, dry_run=True)


@pytest.mark.parametrize(
    "text, place, words",
    [
        ("version = 2", "1: version", "only version = 1"),
        ("\n[networks.blue]", "2: networks", "did you mean network?"),
        ("network = 1", "1: network", "expected a table"),
        ("[network.Blue]", "1: network.Blue", "not allowed"),
        (BLUE + "internal = 'yes'", "3: network.blue.internal", "true or false"),
        (BLUE + "mtu = true", "3: network.blue.mtu", "a number"),
        (BLUE + "labels.a.b = 'c'", "3: network.blue.labels.a", "in quotes"),
        (BLUE + "\n[network.red]\nsubnets = '10.1.0.128/25'", "4: network.red", "blue"),
        (BLUE + "allow = [\n{from='a', to='b'},\n{from='a', to='b', port=1}]", "5: network.blue.allow[2].port", "did you mean ports?"),
        (BLUE + "[[network.blue.allow]]\nfrom = 'a'", "3: network.blue.allow[1]", "to is missing"),
        (BLUE + "[[network.blue.allow]]\nfrom = 'a'\nto = 'b c'", "5: network.blue.allow[1].to", "not a selector"),
        (BLUE + "allow = {from='a', to='b', ports=[]}", "3: network.blue.allow.ports", "empty"),
        (BLUE + "allow = {from='a', to='b', ports=['80\u201390']}", "3: network.blue.allow.ports[1]", "U+2013"),
        (BLUE + "allow = {from=[], to='b'}", "3: network.blue.allow.from", "empty"),
        (BLUE + "allow = {from='a', to=['b',\n'c d']}", "4: network.blue.allow.to[2]", "not a selector"),
        (BLUE + "allow = {from=['a', 'host'], to='outside'}", "3: network.blue.allow", "no effect"),
        (BLUE + f"allow = {{from={[*range(200)]}, to={[*range(101)]}}}", "3: network.blue.allow", "20200 pairs"),
        (BLUE + "isolate = [{ingress = false}]", "3: network.blue.isolate[1]", "neither"),
        (BLUE + "isolate = [{select = 'outside'}]", "3: network.blue.isolate[1]", "cannot be isolated"),
        (BLUE + "driver = 'macvlan'\nip_range = '10.1.0.0/24'\nisolate = [{}]", "5: network.blue.isolate[1]", "macvlan"),
        (BLUE + "test = [{from='a', to='b', expect='drop'}]", "3: network.blue.test[1].expect", '"deny"'),
        (BLUE + "test = [{from='host', to='outside', expect='deny'}]", "3: network.blue.test[1]", "no flow"),
        (BLUE + "service.a.ports = 0", "3: network.blue.service.a", "from 1 to"),
        (BLUE + "service.a.ports = 1\nservice.A.ports = 1", "4: network.blue.service.A", "twice"),
        (BLUE + "internal = true\nservice.a = {ports=1, publish=1}", "4: network.blue.service.a", "internal"),
        (BLUE + "service.a = {ports=1, publish=1}\nservice.b = {ports=1, publish=1}", "4: network.blue.service.b.publish", "both blue/a and blue/b"),
        (BLUE + "[dns]\nnas.lan = '192.0.2'", "4: dns.nas.lan", "address"),
    ],
)  # fmt: skip
async def test_an_error_names_its_place_and_changes_nothing(site, text, place, words):
    found = await error(site, text)
    assert found["what"].startswith(f"mesh.toml:{place}: ")
    assert words in found["what"] + found["hint"]


@pytest.mark.parametrize(
    "content, words", [("a = 1\nb = \u201cx\u201d", "line 2"), (b"\n# \xfc\n", "line 2: byte 0xFC")]
)
async def test_a_file_that_is_not_toml_is_refused_with_its_line(site, content, words):
    assert words in (await error(site, content))["what"]


async def test_a_failing_test_stops_everything_and_judges_the_running_endpoints(site):
    await site.shop()
    text = BLUE + "isolate = {select='app=db'}\nallow = {from='%s', to='app=db', ports=5432}\n"
    text += "test = [{from='web', to='db', port=5432, expect='allow'},\n{from='outside', to='db', expect='deny'}]\n[dns]\na = '192.0.2.1'"
    found = await error(site, text % "192.0.2.0/24")
    assert found["code"] == "test-failed"
    assert found["what"].startswith(
        "mesh.toml:5: network.blue.test[1]: expected allow, but web to db, 5432/tcp"
    )
    assert found["lines"][0].startswith(
        "mesh.toml:6: network.blue.test[2]: expected deny, but outside to db, 5432/tcp"
    )
    assert (await site.apply(text % "app=web"))["tests"] == 2


async def test_lists_stand_for_every_pair(site):
    await site.shop()
    text = BLUE + "isolate = {}\nallow = {from=['web', 'cache', 'WEB'], to=['db', 'web'], ports=80}\n"
    text += "test = {from=%s, to=['db', 'web'], port=80, expect='allow'}"
    assert "db to db, 80/tcp" in (await error(site, text % ["web", "db"]))["what"]
    assert (await site.apply(text % ["web", "cache"]))["tests"] == 1
    assert {(each["from"], each["to"]) for each in await site.ok("GET", "policy") if each["from"]} == {
        ("web", "db"), ("web", "web"), ("cache", "db"), ("cache", "web"),
    }  # fmt: skip


async def test_an_export_that_exceeds_a_limit_says_so(site, monkeypatch):
    await site.apply(EXAMPLE)
    assert not (await site.ok("GET", "export"))["warnings"]
    monkeypatch.setattr(requests, "RULES_MAX", 1)
    assert "shop has 2 rules" in (await site.ok("GET", "export"))["warnings"][0]


async def test_prune_removes_everything_that_the_file_does_not_mention(site):
    await site.apply(
        EXAMPLE + BLUE + "labels.a = 'b'\nisolate = {}\nallow = {from='a', to='b'}\nservice.a.ports = 1",
        path="/srv/other.toml",
    )
    assert changes(await site.apply(BLUE, prune=True)) == [
        ("change", "network", "blue"), ("remove", "service", "blue/a"), ("remove", "isolation", "blue"), ("remove", "rule", "blue"),
        ("remove", "service", "shop/web"), ("remove", "isolation", "shop"), ("remove", "rule", "shop"), ("remove", "rule", "shop"),
        ("remove", "network", "shop"), ("remove", "dns", "printer.lan"),
    ]  # fmt: skip
    fresh = PolicySite()
    await fresh.apply(BLUE + f"vni = {site.cluster.networks[site.cluster.networks.named('blue')].vni}")
    assert await site.export() == await fresh.export()


async def test_prune_refuses_an_empty_file_and_a_network_in_use(site):
    await site.shop()
    assert "the file is empty" in (await error(site, "# nothing\n", prune=True))["what"]
    assert (
        "blue, which has endpoints: cache, db, web" in (await error(site, "version = 1", prune=True))["what"]
    )


async def test_prune_accepts_that_a_network_is_removed_during_planning(site, monkeypatch):
    await site.apply(BLUE)
    plan_settings = networks.settings_from_request

    async def after_removal(*args):
        monkeypatch.setattr(networks, "settings_from_request", plan_settings)
        await removal.remove_network(site.cluster, "blue")
        return await plan_settings(*args)

    monkeypatch.setattr(networks, "settings_from_request", after_removal)
    await site.apply("[network.red]", prune=True)
    assert [each.name for each in site.cluster.networks.values()] == ["red"]


async def test_policies_are_compared_outside_the_event_loop(site, monkeypatch):
    threads, order = [], section.order
    monkeypatch.setattr(section, "order", lambda *args: threads.append(threading.get_ident()) or order(*args))
    await site.apply(EXAMPLE, dry_run=True)
    assert threads
    assert threading.get_ident() not in threads


async def test_a_pruned_networks_subnet_and_published_port_can_be_taken_over(site):
    text = "[network.%s]\nsubnets = '10.1.0.0/24'\nservice.a = {ports=80, publish=80}"
    await site.apply(text % "old")
    await site.apply(text % "new", prune=True)
    assert [(each["network"], each["published"]) for each in await site.ok("GET", "services")] == [
        ("new", ["80:80/tcp"])
    ]


async def test_what_the_file_names_is_replaced_even_without_prune(site):
    await site.apply(
        BLUE
        + "isolate = {audit=true}\nservice.a = {ports=80, publish=80}\nservice.b.ports = 80\n[dns]\na = '192.0.2.1'"
    )
    text = (
        BLUE
        + "isolate = {}\nservice.a.ports = 80\nservice.b = {ports=80, publish=80}\n[dns]\na = '192.0.2.2'"
    )
    await site.apply(text)
    assert not changes(await site.apply(text, prune=True))


async def test_a_network_gains_subnets_and_labels_but_is_never_recreated(site):
    await made(site.cluster)
    wider = "[network.blue]\nsubnets = ['10.1.0.0/24', '10.2.0.0/24', '10.3.0.0/24']\ngateways = '10.2.0.9'\nlabels.a = 'b'"
    await site.apply(wider)
    assert (await site.ok("GET", "networks/blue"))["gateways"] == ["10.1.0.1", "10.2.0.9", "10.3.0.1"]
    assert not changes(await site.apply(wider))
    assert "internal is no, not yes" in (await error(site, BLUE + "internal = true"))["what"]


async def test_a_file_that_replaces_a_subnet_moves_the_network(site):
    before = "[network.blue]\nsubnets = '10.1.0.0/24'\nip_range = '10.1.0.128/25'\nexclude = '10.1.0.9'\n"
    after = "[network.blue]\nsubnets = ['10.9.0.0/24', 'fd00:9::/64']\n"
    await site.apply(before)
    assert "replace `subnets`" in (await error(site, before + "ipv6 = true"))["hint"]
    assert "10.1.0.9 is in a subnet that" in (await error(site, after + "exclude = '10.1.0.9'"))["what"]
    (change,) = (await site.apply(after))["changes"]
    assert change["detail"] == "add subnet 10.9.0.0/24; add subnet fd00:9::/64; retire subnet 10.1.0.0/24"
    assert (await site.ok("GET", "networks/blue"))["subnets"] == ["10.9.0.0/24", "fd00:9::/64"]
    assert not changes(await site.apply(after))
    exported = (await site.ok("GET", "export"))["toml"]
    assert "10.1.0." not in exported
    assert not changes(await site.apply(exported))
    assert "has retired the subnet 10.1.0.0/24" in (await error(site, before))["what"]


async def test_a_dry_run_has_the_warnings_of_a_move_and_the_move_has_them_once(site):
    rule = "allow = {from='10.1.0.7', to='web'}"
    await site.apply(BLUE + rule)
    moved = BLUE.replace("10.1.", "10.9.") + rule
    for dry_run in (True, False):
        warnings = (await site.apply(moved, dry_run=dry_run))["warnings"]
        assert sum(each.startswith("policy rules name 10.1.0.7/32") for each in warnings) == 1


async def test_a_file_retires_an_omitted_subnet_only_if_it_is_the_first(site):
    await site.apply("[network.blue]\nsubnets = ['10.1.0.0/24', '10.2.0.0/24']")
    assert not changes(await site.apply("[network.blue]\nsubnets = '10.1.0.0/24'"))
    (change,) = (await site.apply("[network.blue]\nsubnets = '10.2.0.0/24'"))["changes"]
    assert change["detail"] == "retire subnet 10.1.0.0/24"


async def test_a_new_network_is_isolated_before_it_exists(site):
    await site.apply(EXAMPLE)
    kinds = [item.kind for batch in site.cluster.disk.batches for item in batch]
    assert kinds.index(Kind.ISOLATION) < kinds.index(Kind.NETWORK)


OLD = BLUE + """
isolate = {select='app=db'}
allow = [{from='web', to='sql', ports=5432}, {from='outside', to='db'}]
service.sql = {select='app=db', ports=5432}
service.shop = {select='app=web', ports=80}
"""  # fmt: skip
NEW = BLUE + """
isolate = {select='*'}
allow = [{from='shop', to='sql', ports=5432}]
service.sql = {select='app=db', ports=5432, publish=5432}
service.shop = {select='app=web', ports='80:8000', publish=80}
"""  # fmt: skip


@pytest.mark.parametrize("first, second", [(OLD, NEW), (NEW, OLD)], ids=["forth", "back"])
async def test_every_write_keeps_shared_flows_and_exposes_no_backend(site, monkeypatch, first, second):
    await site.shop()
    await site.apply(first)
    other, committed, seen = site.world.hosts[1], site.world.committed, []

    async def check(source, items):
        await committed(source, items)
        seen.append(items)
        assert judging.run_policy_test(other.features.policy.policy_ctx, "web", "db", "5432", "").allowed
        assert not judging.run_policy_test(
            other.features.policy.policy_ctx, "cache", "db", "5432", ""
        ).allowed
        for service in other.features.services.service_table.values():
            port = service.ports[0].partition(":")[0]
            assert not (
                service.published
                and judging.run_policy_test(
                    other.features.policy.policy_ctx, "outside", service.name, port, ""
                ).allowed
            )

    monkeypatch.setattr(site.world, "committed", check)
    await site.apply(second, prune=True)
    assert len(seen) > 5
    assert not changes(await site.apply(second, prune=True))


@pytest.mark.parametrize(
    ("old", "new", "kept"),
    [
        ("9000-9009", "9005-9019", ["9005-9009:9005-9009/tcp"]),
        ("9000", "10.0.0.0/24:9000:9000", ["10.0.0.0/24:9000:9000/tcp"]),
        ("10.0.0.7:9000-9009", "10.0.0.0/24:9009-9019", ["10.0.0.7:9009:9009/tcp"]),
        ("10.0.0.7:9000", "10.0.0.8:9000", []),
        ("9000-9009", "9000-9009:9001-9010", []),
    ],
)
async def test_ports_that_stay_published_are_open_during_the_change(site, monkeypatch, old, new, kept):
    text = BLUE + "service.a = {ports='9000-9019', publish='%s'}"
    await site.apply(text % old)
    committed, seen = site.world.committed, []

    async def note(source, items):
        await committed(source, items)
        seen.extend(
            [*each.published] for each in site.world.hosts[1].features.services.service_table.values()
        )

    monkeypatch.setattr(site.world, "committed", note)
    await site.apply(text % new)
    assert seen[0] == kept
    assert all(each in (kept, seen[-1]) for each in seen)
    assert not changes(await site.apply(text % new))


@pytest.mark.parametrize("writes", long_except(range(8), 0, 3, 7))
async def test_an_interrupted_apply_says_so_and_a_second_run_finishes_it(site, writes):
    await site.shop()
    await site.apply(OLD)
    _, answer = await site.apply_until_the_disk_fails(NEW, writes, prune=True)
    assert answer["error"] == "the disk is full; the file may have been applied in part"
    await site.apply(NEW, prune=True)
    assert not changes(await site.apply(NEW, prune=True))


async def test_apply_that_failed_in_part_is_not_repeated_like_a_request_for_an_unknown_name(
    site, monkeypatch
):
    async def failing(*_):
        raise NotFound("the network has been removed")

    monkeypatch.setattr(site.cluster.disk, "commit", failing)
    site.world.gossip = False
    await networks.create_network(site.world.hosts[1], NetworkRequest(name="unheard"))
    _, answer = await site.ask("POST", "/v1/apply", file(BLUE))
    assert "applied in part" in answer["error"]
    assert site.cluster.networks.named("unheard") is None


async def test_reject_is_switched_by_a_file_and_by_the_command_and_excludes_audit(site):
    async def listed():
        return [(each["id"], each["reject"]) for each in await site.ok("GET", "policy")]

    await site.apply(BLUE + "isolate = {}")
    ((id_, _),) = await listed()
    assert changes(await site.apply(BLUE + "isolate.reject = true")) == [("change", "isolation", "blue")]
    assert await listed() == [(id_, True)]
    assert changes(await site.apply(await site.export(), prune=True)) == []
    await site.isolate()
    assert await listed() == [(id_, False)]
    await site.refused("POST", "policy/isolations", {"network": "blue", "audit": True, "reject": True})
    await site.refused("POST", "apply", file(BLUE + "isolate = [{}, { reject = true }]"))
