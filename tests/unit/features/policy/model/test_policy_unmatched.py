"""A selector that matches no endpoint is reported, and a test about it does not pass."""

import pytest

from meshd.errors import NotFound
from tests.support.policy_site import PolicySite, file

BLUE = '[network.blue]\nsubnets = "10.1.0.0/24"\n'
NOTHING = ["db.blue", "app=database", "all", "name:sql", "app=db,tier=1", "idle"]
SERVICES = "service.sql = {select='app=db', ports=1}\nservice.idle.ports = 1\n"


@pytest.fixture
async def site():
    site = await PolicySite().shop()
    await site.apply(BLUE + SERVICES)
    return site


@pytest.mark.parametrize("selector", NOTHING)
async def test_every_command_reports_a_selector_that_matches_nothing(site, selector):
    said = f"no endpoint on blue matches {selector}"
    for line, place in (
        ("isolate = {select='%s'}", "isolate.select"),
        ("allow = {from='%s', to='db'}", "allow.from"),
        ("allow = {from='web', to=['db', '%s']}", "allow.to"),
    ):
        (warning,) = (await site.apply(BLUE + line % selector, dry_run=True))["warnings"]
        assert warning.startswith(f"mesh.toml:3: network.blue.{place}: {said}")
    await site.isolate(egress=True)
    for change in (await site.allow("web", selector), await site.isolate(select=selector)):
        assert ["no endpoint on blue matches" in note for note in change["notes"]] == [True]


async def test_apply_reports_a_service_whose_labels_match_nothing(site):
    (warning,) = (await site.apply(BLUE + "service.a = {select='app=bd', ports=1}"))["warnings"]
    assert warning == "mesh.toml:3: network.blue.service.a.select: no endpoint on blue matches app=bd"


@pytest.mark.parametrize(
    "selector", ["db", "name:db", "app=db", "sql", "*", "outside", "host", "192.0.2.0/24"]
)
async def test_a_selector_that_matches_is_not_reported(site, selector):
    assert not (await site.apply(BLUE + SERVICES + f"allow = {{from='{selector}', to='web'}}"))["warnings"]
    await site.isolate()
    assert not (await site.allow(selector, "cache"))["notes"]


async def test_the_warnings_of_a_large_file_are_counted(site):
    warnings = (await site.apply(BLUE + f"allow = {{from={[*range(30)]}, to='db'}}", dry_run=True))[
        "warnings"
    ]
    assert warnings[20:] == ["10 more selectors match no endpoint on blue"]


@pytest.mark.parametrize("selector", NOTHING)
async def test_a_test_about_nothing_passes_only_if_it_says_that_it_is_about_the_future(site, selector):
    text = BLUE + f"isolate = {{}}\ntest = {{from='cache', to='{selector}', expect='deny'%s}}"
    found = await site.refused("POST", "apply", file(text % ""))
    assert found["code"] == "test-failed"
    assert f"no endpoint on blue matches {selector}" in found["what"]
    with pytest.raises(NotFound):
        await site.judge("cache", selector)
    assert (await site.judge("cache", selector, future=True)).allowed
    assert (await site.apply(text % ", future=true"))["tests"] == 1


async def test_on_a_new_network_a_test_can_fail_but_does_not_pass():
    site = PolicySite()
    text = BLUE + "isolate = {select='a'}\ntest = {from='b', to='a', expect='%s'}"
    assert (await site.refused("POST", "apply", file(text % "allow")))["code"] == "test-failed"
    applied = await site.apply(text % "deny")
    assert applied["tests"] == 0
    assert "1 test of network blue cannot pass" in applied["warnings"][-1]
