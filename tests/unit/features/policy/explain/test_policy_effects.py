"""`policy allow` says if a rule has no effect, and `policy isolate` names the published ports that it closes."""

import shlex

import pytest

from tests.support.attaching import ask
from tests.support.policy_site import PolicySite
from tests.support.world import attach

NO_EFFECT = "no isolation restricts this traffic yet, so the rule has no effect"
STORE = '[network.blue]\nservice.store = { select = "app=db", ports = ["80:8000"], publish = ["9090:80"] }'


@pytest.fixture
async def site():
    return await PolicySite().shop()


async def publish(site, *ports):
    """Attach the endpoint shop to the last host, which is not the one that gets the commands."""
    await attach(site.world.hosts[-1], ask("blue", 900, name="shop", published=ports))


async def follow(site, note):
    """Add the rule that a note suggests."""
    _, _, _, _, _, source, _, to, *options = shlex.split(note.partition("run: ")[2])
    await site.allow(source, to, *options[1::2])


@pytest.mark.parametrize(
    ("source", "to", "options"),
    [
        ("web", "app=db", "--select app=db"),
        ("outside", "*", "--select '*'"),
        ("web", "internet", "--select web --egress"),
        ("web", "domain:example.com", "--select web --egress"),
        ("web", "later", ""),
        ("10.1.0.0/24", "host", ""),
    ],
)
async def test_rule_without_isolation_names_the_isolation_that_it_needs(site, source, to, options):
    note = (await site.allow(source, to))["notes"][-1]
    assert note.startswith(NO_EFFECT)
    assert note.partition("run: meshctl policy isolate blue ")[2] == options


@pytest.mark.parametrize(
    ("isolation", "to", "is_noted"),
    [
        ({"select": "db"}, "app=db", False),
        ({"select": "db"}, "store", False),
        ({"select": "db"}, "10.1.0.0/24", False),
        ({"select": "db", "audit": True}, "db", False),
        ({"select": "web", "egress": True}, "db", False),
        ({"select": "web", "egress": True}, "internet", False),
        ({"select": "tier=1"}, "later", False),  # its labels are not known yet
        ({"select": "db"}, "224.0.0.18", False),  # nor are the members of a group
        ({"select": "cache"}, "db", True),
        ({"select": "cache"}, "store", True),
        ({"select": "web"}, "db", True),
        ({"select": "db", "egress": True}, "db", True),
        ({}, "internet", True),
        ({}, "198.51.100.0/24", True),
    ],
)
async def test_rule_is_noted_only_if_no_isolation_can_cover_its_ends(site, isolation, to, is_noted):
    await site.apply(STORE)
    await site.isolate(**isolation)
    notes = (await site.allow("web", to))["notes"]
    assert any(NO_EFFECT in note for note in notes) == is_noted


async def test_isolation_names_the_closed_ports_of_endpoints_and_services_until_rules_open_them(site):
    await site.apply(STORE)
    await site.run("db2", app="db")
    await publish(site, "8080:80", "127.0.0.1:5353:53/udp")
    notes = (await site.isolate())["notes"]
    assert notes == [
        f"this isolation closes the published port {port}; to open it, run: meshctl policy allow blue {rule}"
        for port, rule in (
            ("127.0.0.1:5353:53/udp of shop", "--from host --to shop --port 53/udp"),
            ("8080:80/tcp of shop", "--from outside --to shop --port 80"),
            ("9090:80/tcp of service store", "--from outside --to app=db --port 8000"),
        )
    ]
    for note in notes:
        await follow(site, note)
    assert (await site.judge("outside", "store", "9090")).allowed
    assert (await site.isolate())["notes"] == []


@pytest.mark.parametrize("isolation", [{"audit": True}, {"egress": True}, {"select": "web"}])
async def test_isolation_that_leaves_ports_open_has_no_note(site, isolation):
    await site.apply(STORE)
    await publish(site, "8080:80")
    assert (await site.isolate(**isolation))["notes"] == []


@pytest.mark.parametrize(
    ("rule", "is_closed"),
    [
        ("outside shop 80", False),
        ("* *", False),
        ("internet shop", False),
        ("192.0.2.0/24 shop 1-100", False),
        ("0.0.0.0/0 10.1.0.0/24", False),
        ("outside shop 8080", True),
        ("outside shop 80/udp", True),
        ("outside web 80", True),
        ("web shop", True),
        ("host shop", True),
        ("10.1.0.0/24 shop", True),
    ],
)
async def test_port_counts_as_closed_unless_a_rule_admits_outside_clients(site, rule, is_closed):
    await publish(site, "8080:80")
    await site.allow(*rule.split())
    assert len((await site.isolate(reject=True))["notes"]) == is_closed


async def test_remedy_for_a_partly_closed_range_has_only_the_closed_ports(site):
    await publish(site, "8080-8084:80-84")
    await site.allow("192.0.2.7", "shop", "81")
    (note,) = (await site.isolate())["notes"]
    assert "closes part of the published port 8080-8084:80-84/tcp" in note
    assert note.endswith("--port 80 --port 82-84")


async def test_closed_ports_beyond_the_tenth_are_counted(site):
    await publish(site, *(f"{8000 + 2 * n}:80" for n in range(12)))
    notes = (await site.isolate())["notes"]
    assert notes[10:] == ["this isolation closes more published ports: 2 not shown"]
