"""`apply` and the objects that the file lacks, on hosts in memory."""

import random
import re

import pytest

from meshd.errors import Conflict
from tests.support import applying
from tests.support.policy_site import PolicySite, file

BLUE = '[network.blue]\nsubnets = "10.1.0.0/24"\nisolate = {}\n'
OTHER, PIPE = "/home/ops/mesh.toml", ""


def manifest(*names, network=BLUE):
    """Return a file with a rule, a published service and a DNS name for each of ``names``."""
    rules = "allow = [" + ", ".join(f"{{from='{name}', to='db'}}" for name in names) + "]\n"
    services = "".join(f"service.{name} = {{ports=80, publish='{8000 + ord(name)}:80'}}\n" for name in names)
    addresses = "".join(f"{name} = '192.0.2.1'\n" for name in names)
    return f"{network}{rules}{services}[dns]\n{addresses}" if names else network


async def existing(site):
    """Return the names that have all three objects, and fail if one has only some."""
    rules = {each["from"] for each in await site.ok("GET", "policy") if each["from"]}
    assert rules == {each["name"] for each in await site.ok("GET", "services")}
    assert rules == {each["name"] for each in await site.ok("GET", "dns")}
    return "".join(sorted(rules))


async def add_by_hand(site, name):
    await site.allow(name, "db")
    await site.ok("POST", "services", {"network": "blue", "name": name, "ports": ["80"]})
    await site.ok("POST", "dns", {"name": name, "address": "192.0.2.1"})


async def doubts(site, text, **flags):
    for dry_run in (True, False):
        found = await site.refused("POST", "apply", file(text, dry_run=dry_run, **flags))
        assert found["code"] == "extra-objects"
    return found["lines"]


@pytest.fixture
async def site():
    return await PolicySite().shop()


async def test_deleted_objects_are_removed_down_to_the_last_and_those_added_by_hand_stay(site):
    await site.apply(manifest("a", "b"))
    await add_by_hand(site, "h")
    dry = await site.apply(manifest("a"), dry_run=True)
    assert await existing(site) == "abh"
    assert await site.apply(manifest("a")) == {**dry, "dry_run": False}
    assert [(each["action"], each["kind"]) for each in dry["changes"]] == [
        ("remove", kind) for kind in ("service", "rule", "dns")
    ]
    await site.apply(manifest())
    assert await existing(site) == "h"


async def test_another_host_removes_what_was_deleted(site):
    await site.apply(manifest("a", "b"))
    await applying.apply(site.world.hosts[1], manifest("b"))
    assert await existing(site) == "b"


async def test_a_host_that_has_missed_the_earlier_version_still_removes_its_objects(site, autojump_clock):
    await site.apply(manifest("a"))
    site.world.gossip = False
    await site.ask("POST", "/v1/apply?offline=host2", file(manifest("a", "b")))
    site.world.gossip = True
    await applying.apply(site.world.hosts[1], manifest("a"))
    assert await existing(site) == "a"


@pytest.mark.parametrize(
    "deleted",
    [
        "isolate = {}\nallow = {from='a', to='b'}",
        "service.a = {ports=80, publish=80}",
        "[dns]\na = '192.0.2.1'",
    ],
)
async def test_a_removal_fails_on_every_run_until_the_host_has_confirmed_it(site, deleted):
    await site.apply(f"[network.blue]\n{deleted}")
    site.world.cut_off = {site.world.hosts[1].me}
    for changes in (1, 0):
        _, answer = await site.ask("POST", "/v1/apply", file("[network.blue]"))
        assert (answer["code"], "host2" in answer["error"]) == ("unconfirmed", True)
        assert sum(line.startswith("done: remove") for line in answer.get("lines", ())) == changes
    await site.apply("[network.red]", path=OTHER)
    site.world.heal()
    assert "host2" not in str((await site.apply("[network.blue]"))["warnings"])


async def test_an_object_that_is_added_again_by_hand_no_longer_belongs_to_the_file(site):
    await site.apply(manifest("a", "b"))
    await site.apply(manifest("b"))
    await add_by_hand(site, "a")
    await site.apply(manifest("b"))
    assert await existing(site) == "ab"


async def test_a_deleted_network_loses_its_access_but_not_its_isolation(site):
    await site.apply("[network.red]\n" + manifest("a"))
    warnings = (await site.apply("[network.red]"))["warnings"]
    assert await existing(site) == ""
    (isolation,) = await site.ok("GET", "policy")
    assert warnings == [
        "network blue stays, because only --prune removes networks",
        f"isolation blue: *, ingress stays; to lift it, run: meshctl policy rm {isolation['id'][:8]}",
    ]


async def test_files_for_different_networks_do_not_disturb_each_other(site):
    for _ in range(2):
        await site.apply(manifest("a", "b"))
        await site.apply(manifest("c", network="[network.red]\n"), path=OTHER)
    await site.apply(manifest("a"))
    assert await existing(site) == "ac"


@pytest.mark.parametrize(("extra", "left"), [("keep", "ab"), ("remove", "a")])
@pytest.mark.parametrize(("first", "second"), [("/srv/mesh.toml", OTHER), (PIPE, OTHER), (PIPE, PIPE)])
async def test_a_moved_or_piped_file_must_say_what_becomes_of_deleted_objects(
    site, first, second, extra, left
):
    await site.apply(manifest("a", "b"), path=first)
    await site.apply(manifest("a", "b"), path=second)
    lines = await doubts(site, manifest("a"), path=second)
    assert [line.partition(" ")[0] for line in lines] == ["dns", "rule", "service"]
    assert all((first or "standard input") in line for line in lines)
    applied = await site.apply(manifest("a"), path=second, extra=extra)
    assert await existing(site) == left
    assert sum("stays in force" in each for each in applied["warnings"]) == 3 * (extra == "keep")


async def test_files_that_share_a_network_keep_each_others_objects_but_not_their_own(site):
    await site.apply(manifest("a", "b"))
    for name in "cdef":
        await site.apply(manifest(name), path=name, extra="keep")
    await site.apply(manifest("a"), extra="keep")
    assert await existing(site) == "acdef"


async def test_an_object_that_is_deleted_from_a_new_export_is_not_skipped(site):
    await site.apply(manifest("a"))
    await site.ok("POST", "dns", {"name": "h", "address": "192.0.2.1"})
    edited = re.sub("(?m)^h = .*", "", await site.export())
    assert await doubts(site, edited) == ["dns h"]
    await site.apply(edited, extra="keep")
    assert not (await site.apply(edited))["changes"]


async def test_a_moved_file_with_only_dns_names_is_recognised(site):
    await site.apply("dns.old = '192.0.2.1'")
    assert len(await doubts(site, "dns.new = '192.0.2.1'", path=OTHER)) == 1


async def test_a_hosts_file_for_its_bridge_network_does_not_replace_another_hosts_file_unasked(site):
    bridge = "[network.local]\ndriver = 'bridge'\n"
    await applying.apply(site.world.hosts[1], bridge)
    await site.apply(bridge + manifest("a"), extra="keep")
    with pytest.raises(Conflict, match="cannot tell"):
        await applying.apply(site.world.hosts[1], bridge)


async def test_offline_host_causes_a_warning_until_it_confirms_a_deleted_network(site):
    await site.apply("[network.red]\n[network.blue]\nisolate = {}\nallow = {from='a', to='b'}")
    site.world.cut_off = {site.world.hosts[1].me}
    await site.ok("POST", "apply?offline=host2", file("[network.red]"))
    assert "host2" in (await site.ok("POST", "apply", file("[network.red]")))["warnings"][-1]


async def test_kept_objects_stay_if_the_run_is_repeated_because_a_host_did_not_confirm(site):
    await site.apply(manifest("a", network="[network.red]\n"))
    site.world.cut_off = {site.world.hosts[1].me}
    for _ in range(2):
        await site.ok("POST", "apply?offline=host2", file(BLUE, extra="keep"))
        assert await existing(site) == "a"


@pytest.mark.parametrize("text", ["", "version = 1", "[network.red]"])
async def test_an_emptied_or_unrelated_file_at_the_same_path_removes_nothing_unasked(site, text):
    await site.apply(manifest("a"))
    assert len(await doubts(site, text)) == 3


async def test_the_first_run_asks_once_about_objects_of_unknown_origin(site):
    """They may be from an earlier release's `apply`, or have been deleted from an export."""
    await add_by_hand(site, "h")
    assert await doubts(site, manifest("a")) == [
        "dns h",
        "rule blue: from h to db, all traffic",
        "service blue/h: ports 80:80/tcp",
    ]
    await site.apply(manifest("a"), extra="keep")
    await site.apply(manifest("a"))
    assert await existing(site) == "ah"


async def test_a_file_that_changes_nothing_still_adopts_its_objects(site):
    await add_by_hand(site, "h")
    exported = await site.export()
    assert not (await site.apply(exported))["changes"]
    await site.apply(BLUE)
    assert await existing(site) == ""


async def test_another_hosts_bridge_network_of_the_same_name_is_its_own(site):
    text = "[network.local]\ndriver = 'bridge'\n"
    rule = "allow = {from='a', to='b'}"
    for host in site.world.hosts:
        await applying.apply(host, text + rule)
    for host in site.world.hosts:
        assert [each.kind for each in (await applying.apply(host, text)).changes] == ["rule"]


async def test_prune_and_keep_contradict_each_other(site):
    assert (
        "--keep-extra" in (await site.refused("POST", "apply", file(BLUE, prune=True, extra="keep")))["what"]
    )


async def test_an_interrupted_run_leaves_no_temporary_rule_behind():
    text = BLUE + "allow = {from='web', to='sql'}\nservice.sql = {select='app=%s', ports=5432}"
    for writes in range(20):
        site = await PolicySite().shop()
        await site.apply(text % "old")
        status, _ = await site.apply_until_the_disk_fails(text % "db", writes)
        await site.apply(text % "db")
        assert [each["to"] for each in await site.ok("GET", "policy") if each["to"]] == ["sql"]
        if status < 300:
            break
    assert 3 < writes < 19


async def test_after_any_success_the_cluster_has_exactly_the_last_version(site, seed):
    """One file is edited, moved, piped and interrupted at random."""
    rng = random.Random(seed)
    paths = ["/srv/mesh.toml", OTHER, "/tmp/1/mesh.toml", "/tmp/2/mesh.toml", PIPE]
    for path in paths:
        await site.apply(manifest("a"), path=path)
    await site.apply(manifest("a"), path=paths[0], extra="remove")
    successes = 0
    for _ in range(40):
        names = sorted(rng.sample("abcd", rng.randrange(4)))
        flags = {"path": rng.choice([paths[0], rng.choice(paths)]), "extra": rng.choice(["refuse", "remove"])}
        writes = rng.choice([2, 4, 99, 99])
        status, _ = await site.apply_until_the_disk_fails(manifest(*names), writes, **flags)
        if status < 300:
            assert await existing(site) == "".join(names)
            successes += 1
    assert successes > 5
