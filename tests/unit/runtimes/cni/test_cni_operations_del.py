"""DEL and GC, and requests that were left for a daemon that did not run."""

import weakref
from types import SimpleNamespace

import pytest
import trio
from structlog.testing import CapturingLogger

from meshcni import plugin
from meshd.features.endpoints.request import AttachRequest, Netns
from tests.support.cluster import BOOT
from tests.support.cni import configured, host, mine, runtime, world
from tests.support.world import attach, free_counts
from tests.unit.interleave import after, before

__all__ = ["host", "runtime", "world"]


# --- DEL --------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    "config",
    [
        {},
        {"prevResult": {}},
        {"prevResult": None},
        {"nework": "x"},
        {"network": "gone"},
        {"ipam": {"type": "x"}},
    ],
)
async def test_a_del_needs_neither_namespace_nor_prevresult_and_may_come_again(host, runtime, config):
    await runtime.call("ADD")
    for _ in range(2):
        assert await runtime.call("DEL", config, netns="") is None
    assert (mine(host), host.attachments) == ([], {})
    await trio.testing.wait_all_tasks_blocked()
    assert host.kernel.links == {}


async def test_a_del_of_what_nobody_knows_succeeds_and_ends_nothing_else(host, runtime):
    await runtime.call("ADD")
    for other in ({"container": "c2"}, {"ifname": "eth1"}):
        assert await runtime.call("DEL", **other) is None
    assert await runtime.call("DEL", {"name": "green"}) is None
    assert len(mine(host)) == 1


async def test_a_del_answers_before_the_link_is_gone_and_the_place_stays_taken_until_then(host, runtime):
    await runtime.call("ADD")
    (attachment,) = host.attachments.values()
    may_go = trio.Event()
    real = host.reconciler.in_kernel_thread

    async def slow(function, *args):
        if function == host.kernel.delete_link:
            await may_go.wait()
        return await real(function, *args)

    host.reconciler.in_kernel_thread = slow
    await runtime.call("DEL")
    assert attachment.host_if in host.kernel.links
    assert host.disk.batches[-1][0].dead
    added = []
    async with trio.open_nursery() as nursery:

        async def add():
            added.append(await runtime.call("ADD"))

        nursery.start_soon(add)
        await trio.testing.wait_all_tasks_blocked()
        assert added == []
        may_go.set()
    assert [*host.kernel.links] == [each.host_if for each in host.attachments.values()]
    assert len(mine(host)) == 1


async def test_a_del_ends_the_add_that_a_runtime_gave_up_and_that_is_still_under_way(host, runtime):
    """The runtime's deadline killed the executable, not the daemon's half of it: then comes the DEL. It does not wait for
    what the ADD waits for."""
    settled, outcome = host.reconciler.settled, []

    async def add():
        outcome.append(await runtime.code("ADD", {"runtimeConfig": {"ips": ["10.1.0.7"]}}))

    async with trio.open_nursery() as nursery:
        host.reconciler.settled = trio.sleep_forever
        nursery.start_soon(add)
        await trio.testing.wait_all_tasks_blocked()
        assert free_counts(host) != {}
        host.reconciler.settled = settled
        with trio.fail_after(60):
            await runtime.call("DEL")
    assert outcome[0][0] == 11
    assert (mine(host), host.kernel.links, free_counts(host)) == ([], {}, {})


async def test_a_del_ends_what_an_add_has_on_disk_already(host, runtime):
    goes_on, commit = trio.Event(), host.writer.commit

    async def slow(items, forget=()):
        host.writer.commit = commit
        with trio.CancelScope(shield=True):  # as the real one: once begun it runs to its end
            await goes_on.wait()
            await commit(items, forget)

    host.writer.commit = slow
    async with trio.open_nursery() as nursery:
        nursery.start_soon(runtime.code, "ADD")
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(runtime.call, "DEL")
        await trio.testing.wait_all_tasks_blocked()
        goes_on.set()
    await trio.testing.wait_all_tasks_blocked()
    assert (mine(host), host.kernel.links) == ([], {})


async def test_an_add_that_comes_while_the_one_before_it_is_under_way_makes_its_link_anew(host, runtime):
    """The link of the first was born in the namespace after the second had looked there, and nobody set it up."""
    runtime.pid = 4711
    goes_on, settled = trio.Event(), host.reconciler.settled

    async def slow():
        await goes_on.wait()
        await settled()

    host.reconciler.settled = slow
    config = b'{"cniVersion":"1.1.0","name":"blue","type":"meshd"}'
    second = []

    async def again():
        second.extend(await runtime.raw("ADD", config))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(runtime.raw, "ADD", config)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(again)
        await trio.testing.wait_all_tasks_blocked()
        goes_on.set()
    tags = [tag for tag, _ in second]
    assert b"n" not in tags
    assert b"h" not in tags  # nothing to move from the host's namespace
    assert len(mine(host)) == len(host.kernel.links) == 1


async def test_a_del_that_the_disk_refuses_is_to_be_tried_again(host, runtime):
    await runtime.call("ADD")
    host.disk.full = True
    assert (await runtime.code("DEL"))[0] == 11
    assert len(mine(host)) == 1


async def test_what_was_left_for_the_daemon_is_done_before_anything_else(host, runtime, tmp_path):
    await runtime.call("ADD")
    environment = b"CNI_COMMAND=DEL\0CNI_CONTAINERID=c1\0CNI_IFNAME=eth0"
    config = b'{"cniVersion":"1.0.0","name":"blue","type":"meshd"}'
    queued = tmp_path / "cni-del" / "00000000000000000001-7"
    queued.write_bytes(plugin.pack_records([(b"V", b"1"), (b"E", environment), (b"C", config)]))
    (tmp_path / "cni-del" / "2-7").write_bytes(b"rubbish")
    runtime.cookie = 8
    await runtime.call("ADD")  # of the same container: the old DEL must not end it
    assert len(mine(host)) == 1
    assert [a.netns_cookie for a in host.attachments.values()] == [8]
    assert list((tmp_path / "cni-del").iterdir()) == []


async def test_what_was_left_stays_while_the_disk_refuses(host, runtime, tmp_path):
    await runtime.call("ADD")
    environment = b"CNI_COMMAND=DEL\0CNI_CONTAINERID=c1\0CNI_IFNAME=eth0"
    config = b'{"cniVersion":"1.0.0","name":"blue","type":"meshd"}'
    (tmp_path / "cni-del" / "1-7").write_bytes(
        plugin.pack_records([(b"V", b"1"), (b"E", environment), (b"C", config)])
    )
    (tmp_path / "cni-del" / "2-7").write_bytes(b"waits behind the first")
    host.disk.full, runtime.cni.log = True, CapturingLogger()
    await runtime.cni.catch_up()
    assert len(list((tmp_path / "cni-del").iterdir())) == 2
    assert [call.kwargs for call in runtime.cni.log.calls] == [
        {"file": "1-7", "result": 11, "error": "the disk is full", "seldom": True}
    ]
    host.disk.full = False
    await runtime.cni.catch_up()
    assert (mine(host), list((tmp_path / "cni-del").iterdir())) == ([], [])


# --- GC ---------------------------------------------------------------------------------------------------------
async def test_gc_frees_exactly_what_is_not_in_the_list(host, runtime):
    for number in range(1, 5):
        runtime.cookie = number
        await runtime.call("ADD", container=f"c{number}")
    runtime.cookie = 4
    await runtime.call("ADD", container="c4", ifname="eth1")
    runtime.cookie = 9
    await runtime.call("ADD", {"name": "other", "network": "blue"}, container="c9")
    await attach(host, AttachRequest("blue", Netns(10, BOOT), name="by-hand"))
    kept = [
        {"containerID": "c2", "ifname": "eth0"},
        {"containerID": "c4", "ifname": "eth1"},
        {"containerID": "zz", "ifname": "eth0"},
    ]
    assert (
        await runtime.call(
            "GC", {"cni.dev/valid-attachments": kept, "cni.dev/attachments": []}, container="", ifname=""
        )
        is None
    )
    left = sorted(a.owner for a in host.attachments.values())
    assert left == ["", "cni/blue/c2/eth0", "cni/blue/c4/eth1", "cni/other/c9/eth0"]
    assert len(mine(host)) == 4


@pytest.mark.parametrize("none", [[], None], ids=["empty", "null, as Go writes it"])
async def test_gc_of_an_empty_list_frees_all_of_that_configuration_alone(host, runtime, none):
    await runtime.call("ADD")
    await attach(host, AttachRequest("blue", Netns(10, BOOT), name="by-hand"))
    await runtime.call("GC", {"cni.dev/valid-attachments": none}, container="", ifname="")
    assert [endpoint.name for endpoint in mine(host)] == ["by-hand"]


@pytest.mark.parametrize(
    "said", [{}, {"cni.dev/valid-attachments": {}}, {"cni.dev/valid-attachments": [{"ifname": "eth0"}]}]
)
async def test_gc_without_a_good_list_frees_nothing(host, runtime, said):
    await runtime.call("ADD")
    assert (await runtime.code("GC", said, container="", ifname=""))[0] == 7
    assert len(mine(host)) == 1


async def test_gc_that_the_disk_refuses_is_to_be_tried_again_and_says_how_many_are_left(host, runtime):
    for number in (1, 2, 3):
        runtime.cookie = number
        await runtime.call("ADD", container=f"c{number}")
    kept = {"cni.dev/valid-attachments": [{"containerID": "c3", "ifname": "eth0"}]}
    host.disk.full = True
    code, said = await runtime.code("GC", kept, container="", ifname="")
    assert (code, len(mine(host))) == (11, 3)
    assert said.startswith("2 of 2 stale endpoints were not freed: ")
    host.disk.full = False
    assert await runtime.code("GC", kept, container="", ifname="") == (0, "")
    assert [a.owner for a in host.attachments.values()] == ["cni/blue/c3/eth0"]


async def test_gc_leaves_what_other_runtimes_attached(host, runtime):
    for cookie, owner in enumerate(("docker/blue/c1/eth0", "cni/blue/c1"), 1):
        await attach(host, AttachRequest("blue", Netns(cookie, BOOT)), owner)
    await runtime.call("GC", {"cni.dev/valid-attachments": []})
    assert len(mine(host)) == 2


# --- calls at the same time -------------------------------------------------------------------------------------
async def test_a_queued_request_is_done_once_and_its_file_may_go_meanwhile(host, runtime, tmp_path):
    await runtime.call("ADD")
    environment = b"CNI_COMMAND=DEL\0CNI_CONTAINERID=c1\0CNI_IFNAME=eth0"
    queued, runtime.cni.log = tmp_path / "cni-del/1-7", CapturingLogger()
    queued.write_bytes(plugin.pack_records([(b"V", b"1"), (b"E", environment), (b"C", configured())]))
    after(host.writer, "commit", queued.unlink)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(runtime.cni.catch_up)
        nursery.start_soon(runtime.cni.catch_up)
    assert [call.kwargs["result"] for call in runtime.cni.log.calls] == ["ok"]


@pytest.mark.parametrize(("command", "held"), [("ADD", "settled"), ("DEL", "commit")])
async def test_a_call_that_is_repeated_while_it_runs_is_not_given_up(host, runtime, command, held):
    await runtime.call("ADD")
    runtime.cookie, goes_on = 8, trio.Event()
    before(host.writer if held == "commit" else host.reconciler, held, goes_on.wait)
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(runtime.call, command)
            await trio.testing.wait_all_tasks_blocked()
        goes_on.set()
    assert len(mine(host)) == (command == "ADD")


async def test_nothing_is_kept_of_an_add_that_has_ended(runtime, monkeypatch):
    scopes = weakref.WeakSet()

    def scope(**said):
        scopes.add(made := trio.CancelScope(**said))
        return made

    monkeypatch.setattr(
        "meshd.runtimes.cni.operations.trio", SimpleNamespace(**vars(trio) | {"CancelScope": scope})
    )
    await runtime.call("ADD")
    assert not scopes
