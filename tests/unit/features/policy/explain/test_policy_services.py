"""What `policy test`, the tests of a file and `isolate` say about services and their backends."""

import pytest

from tests.support.policy_site import PolicySite, file

STORE = """
[network.blue]
service.store = { select = "tier=data", ports = ["80:8000"], publish = ["8080:80"] }
"""


@pytest.fixture
async def site():
    made = await PolicySite().shop()
    await made.run("store1", tier="data", app="store")
    await made.apply(STORE)
    return made


async def failure(site, text):
    found = await site.refused("POST", "apply", file(STORE + text))
    assert found["code"] == "test-failed"
    return found["what"]


async def test_a_backends_call_to_itself_needs_a_rule_that_covers_the_services_address(site):
    await site.isolate()
    await site.allow("store1", "store", "80")
    denied = await site.judge("store1", "store", "80")
    assert (denied.allowed, denied.remedy) == (
        False,
        "meshctl policy allow blue --from tier=data --to tier=data --port 8000",
    )
    await site.allow("tier=data", "tier=data", "8000")
    assert (await site.judge("store1", "store", "80")).allowed


@pytest.mark.parametrize("port", ["", "port = 80,"])
async def test_a_deny_test_fails_if_the_caller_can_bypass_the_service(site, port):
    text = """
    isolate = { select = "web", egress = true }
    allow = { from = "web", to = "app=store", ports = 8000 }
    test = { from = "web", to = "store", %s expect = "deny" }
    """
    assert "web to store1, 8000/tcp" in await failure(site, text % port)


async def test_a_published_port_stands_for_the_services_port_if_the_caller_is_outside(site):
    text = """
    isolate = {}
    allow = [{ from = "*", to = "store", ports = 80 }]
    test = { from = "outside", to = "store", port = 8080, expect = "%s" }
    """
    assert "through service store, 8000/tcp" in await failure(site, text % "deny")
    await site.apply(STORE + text % "allow")
    assert (await site.judge("outside", "store", "8080")).allowed
    assert not (await site.judge("outside", "store", "8080/udp")).allowed
    assert not (await site.judge("web", "store", "8080")).allowed


async def test_isolating_says_so_if_it_selects_no_endpoint(site):
    await site.allow("outside", "store", "80")  # or a note would name its published port
    for select in ("*", "db", "app=db", "store"):
        assert (await site.isolate(select=select))["notes"] == []
    for select in ("app=bd", "stroe"):
        (note,) = (await site.isolate(select=select))["notes"]
        assert f"no endpoint on blue matches {select}," in note
