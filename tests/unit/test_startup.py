"""What a start makes of the disk and of the host's address. Sockets are on loopback, the kernel is in memory."""

import json
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from msgspec.structs import replace
from structlog.testing import capture_logs

from meshd import __version__, startup
from meshd.core.node import Node, TrustCredentials
from meshd.core.node.sync_status import ALONE_S
from meshd.core.plan import names
from meshd.core.plan.changes.flapping import FIGHT_REPAIRS_PER_MIN
from meshd.core.plan.objects import ForeignChain
from meshd.core.state import capabilities
from meshd.core.wire import hostkeys, keys
from meshd.core.wire.proofs import Signer
from meshd.errors import Expelled, StateError
from meshd.features.hosts import duplicate_id
from meshd.features.hosts.seeds import Seeds
from meshd.features.hosts.views import join_seed_addresses
from meshd.messages import Query
from meshd.model import HOST_NETNS, Address, Attachment, Endpoint, Forgotten, HostFacts, Kind, MemberFacts
from meshd.system.agent.streams import FAILURES
from meshd.system.kernel.firewall.accept_rules import AcceptRuleChange
from meshd.system.kernel.netlink.watch import KernelEvent
from meshd.system.storage import identity
from tests.support.machine import blue_with_web
from tests.support.server import HERE, PEER, RING, THERE, Server, gossip_port, member, open_in, passes, server
from tests.support.tunnels import WANT, FakeWireguard
from tests.unit.steps import Steps

__all__ = ["server"]

pytestmark = pytest.mark.usefixtures("inline_threads")


def test_a_small_file_is_read_without_its_line_end_and_a_missing_one_is_empty(tmp_path):
    (tmp_path / "id").write_text("abc\n")
    assert [startup.read_text_or_empty(str(tmp_path / name)) for name in ("id", "none")] == ["abc", ""]


@pytest.mark.parametrize(
    ("device", "cookie", "boot"), [("lo", 7, "recorded"), ("mh01234567", 7, "b"), ("lo", HOST_NETNS, "b")]
)
def test_a_new_boot_id_is_no_reboot_while_a_containers_device_exists(server, device, cookie, boot):
    server.load((Kind.ATTACHMENT, Attachment("recorded", cookie, "", "eth0", device, "mp01234567")))
    assert startup.attachment_boot_id(server.load().store) == boot


def test_the_first_key_makes_the_clusters_secret_and_the_operators_file_is_needed_once(server):
    first = server.load()
    assert (first.who.secret, first.ring, first.operator) == (keys.derive_digest_key(RING.primary), RING, b"")
    (server.folder / "keyring").unlink()
    again = server.load()
    assert (again.who, again.ring) == (replace(first.who, new=False), RING)


def test_secret_and_operator_are_as_told_at_the_join_until_the_hosts_record_names_another_operator(server):
    (server.folder / "cluster.toml").write_text(f'operator = "{"6f" * 32}"\nsecret = "{"73" * 32}"')
    host = server.load((Kind.HOST, HostFacts("h", bytes(4), 4789, 1500, operator=b"n" * 32)))
    assert (host.who.secret, host.operator) == (b"s" * 32, b"o" * 32)
    assert server.load().operator == b"n" * 32


def test_a_host_that_was_forgotten_does_not_start(server):
    server.load((Kind.FORGOTTEN, Forgotten("p", "h"), PEER))
    server.load((Kind.FORGOTTEN, Forgotten("h", "p")))
    with pytest.raises(Expelled, match="nothing was started") as caught:
        server.load()
    assert caught.value.hint.startswith(f"to rejoin as a new host: move {server.state_dir} away")


def test_a_journal_that_cannot_be_opened_is_an_error_with_its_name(server):
    server.load()
    shutil.rmtree(server.folder / "run")
    (server.state_dir / "journal").unlink()
    (server.state_dir / "journal").symlink_to("nowhere/journal")
    with pytest.raises(StateError, match="state/journal"):
        server.load()


@pytest.mark.parametrize(("known", "waits"), [((), [3.0]), ((PEER,), [])])
async def test_only_a_host_that_knows_no_other_waits_for_the_names_of_its_seeds(
    server, monkeypatch, known, waits, mock_clock
):
    waited = []
    Steps(monkeypatch).watch("look", Seeds, "resolve", lambda _, seconds: waited.append(seconds))
    server.load((Kind.MEMBER, member(HERE)), *((Kind.MEMBER, member(THERE), id_) for id_ in known))
    async with server.started():
        assert waited == waits


@pytest.mark.parametrize(("address", "seed"), [(HERE, THERE), ("::1", "::1")], ids=["v4", "v6"])
async def test_a_host_takes_both_ports_at_its_address_and_greets_seeds_of_that_family(
    server, address, seed, mock_clock
):
    server.address = address
    server.configure(f'bind = "card0"\nseeds = ["{THERE}:9", "[::1]:9"]')
    async with server.started() as cluster:
        sockets = server.place.udp, server.place.tcp
        assert [sock.getsockname()[:2] for sock in sockets] == [(address, gossip_port())] * 2
        wanted, mark = server.asked
        assert (wanted.bind, len(wanted.seeds), mark) == ("card0", 2, cluster.mark)
        assert cluster.features.hosts.seeds.addresses == [(seed, 9)]
        cluster.node.tick(1.0)
        assert {to for _, to in cluster.node.take_datagrams()} == {(seed, 9)}
    assert [sock.fileno() for sock in sockets] == [-1, -1]


async def test_a_host_says_who_it_is_with_the_keys_of_its_identity_and_a_new_session_each_time(
    server, mock_clock
):
    server.configure(f'advertise = "{THERE}"')
    facts = HostFacts("h", member(THERE).address, 4789, 1500, operator=b"o" * 32)
    who, before = server.load((Kind.HOST, facts)).who, time.time()
    async with server.started() as cluster:
        said, tunnel = cluster.members[who.host].facts, hostkeys.wireguard_private_key(who.key)
        assert said == MemberFacts(
            "h",
            facts.vtep,
            gossip_port(),
            said.session,
            __version__,
            hostkeys.public_key(who.key),
            Signer(who.key).public,
            features=capabilities.SUPPORTED,
        )
        assert int(before) <= cluster.node.swim.incarnation / 1000 <= time.time()
        assert (cluster.wireguard.secret, cluster.tunnel_key) == (tunnel, hostkeys.public_key(tunnel))
        assert cluster.hosts == {who.host: replace(facts, vtep=member(HERE).address)}
        assert (cluster.operator, cluster.boot_id, cluster.secret) == (b"o" * 32, "b", who.secret)
        assert (cluster.mark, join_seed_addresses(cluster)) == (
            names.cluster_alias_mark(cluster.cluster_id),
            [(THERE, gossip_port())],
        )
        assert (cluster.features.hosts.offload.devices, cluster.alarms) == (["offloading"], {})
        assert server.watchdog.stalled(1000) == ["gossip", "netlink"]
        assert (server.state_dir / "reserve").exists()
    async with server.started() as cluster:
        assert cluster.members[who.host].facts.session != said.session


@pytest.mark.parametrize(
    ("was_at", "answers", "copy"), [(HERE, True, False), (THERE, False, False), (THERE, True, True)],
    ids=["stayed", "moved", "copied"],
)  # fmt: skip
async def test_a_host_whose_identity_answers_at_its_former_address_begins_anew(
    server, monkeypatch, was_at, answers, copy, mock_clock
):
    steps = Steps(monkeypatch)
    steps.watch("ask", duplicate_id, "probe_for_duplicate", lambda *_: answers)
    facts = HostFacts("h", bytes(4), 4789, 1500, operator=b"o" * 32)
    before = server.load((Kind.MEMBER, member(was_at)), (Kind.HOST, facts)).who
    async with server.started() as cluster:
        assert (cluster.me != before.host, cluster.secret, cluster.operator) == (
            copy,
            before.secret,
            b"o" * 32,
        )
        assert ([*cluster.hosts], [*cluster.alarms]) == (
            ([], ["cloned-image"]) if copy else ([before.host], [])
        )
        assert open_in(server.state_dir) == [f"{server.state_dir}/journal"]
        assert not steps or steps.args["ask"] == (server.place.udp, before.host, RING, (THERE, gossip_port()))


@pytest.mark.parametrize(
    ("harm", "rebooted", "alarms"),
    [
        ("first start", False, []),
        ("none", True, []),
        ("deleted", True, ["rolled-back"]),
        ("damaged", True, ["rolled-back"]),
        ("deleted", False, ["state-restored"]),
        ("another machine", True, ["cloned-image"]),
    ],
)
async def test_what_happened_to_the_state_is_told(server, harm, rebooted, alarms, mock_clock):
    journal = server.state_dir / "journal"
    if harm != "first start":
        server.load((Kind.HOST, HostFacts("first", bytes(4), 4789, 1500)), (Kind.MEMBER, member(HERE)))
    if harm == "deleted":
        journal.unlink()
    elif harm == "damaged":
        journal.write_bytes(journal.read_bytes().replace(b"first", b"worst"))
    elif harm == "another machine":
        server.files["/etc/machine-id"] = "other"
    if rebooted:
        shutil.rmtree(server.folder / "run")
    async with server.started() as cluster:
        assert [*cluster.alarms] == alarms


def other_digit(field):
    def harm(path):
        document = json.loads(path.read_text())
        document[field] = "10"[document[field][0] == "1"] + document[field][1:]
        path.write_text(json.dumps(document))

    return harm


@pytest.mark.parametrize(
    "harm",
    [
        Path.unlink,
        lambda path: path.write_bytes(b"\xff{"),
        *map(other_digit, ("host", "secret", "key", "machine")),
    ],
    ids=["gone", "unreadable", "host", "secret", "key", "machine"],
)
async def test_an_identity_that_is_harmed_before_a_reboot_is_restored(server, harm, mock_clock):
    before, path = server.load((Kind.MEMBER, member(HERE))), server.state_dir / "identity"
    whole = path.read_bytes()
    harm(path)
    there = path.exists()
    async with server.started() as cluster:
        assert (server.host.who, path.read_bytes()) == (replace(before.who, new=False), whole)
        assert f"its identity is {'damaged' if there else 'missing'}" in cluster.alarms["state-restored"]
    assert path.with_suffix(".replaced").exists() == there


def test_identity_and_journal_that_are_damaged_together_are_restored(server):
    before = server.load((Kind.MEMBER, member(HERE)))
    for name in ("identity", "journal"):
        (server.state_dir / name).write_bytes(b"\xff" * 99)
    after = server.load()
    assert (after.who.host, after.store.get(Kind.MEMBER, before.who.host).body) == (
        before.who.host,
        member(HERE),
    )


@pytest.mark.parametrize("how", ["emptied", "disowned"])
def test_an_identity_that_was_given_up_is_not_restored(server, how):
    before = server.load((Kind.MEMBER, member(HERE)))
    if how == "emptied":
        shutil.rmtree(server.state_dir)
        server.state_dir.mkdir()
    else:
        identity.mark_as_cloned(server.state_dir)
    assert server.load().who.host != before.who.host


@pytest.mark.parametrize("wrote", [True, False])
def test_another_hosts_backup_keeps_its_identity(server, wrote):
    other = server.load((Kind.MEMBER, member(THERE)))
    backup = server.state_dir.rename(server.folder / "backup")
    server.state_dir.mkdir()
    server.load(*wrote * [(Kind.MEMBER, member(HERE))])
    shutil.copytree(backup, server.state_dir, dirs_exist_ok=True)
    assert server.load().who.host == other.who.host


def test_an_identity_of_a_later_format_is_not_replaced(server):
    server.load((Kind.MEMBER, member(HERE)))
    (server.state_dir / "identity").write_text('{"format": 2}')
    with pytest.raises(StateError, match="written in format 2"):
        server.load()


def test_without_a_copy_the_hint_says_what_a_new_identity_costs(server):
    server.load((Kind.MEMBER, member(HERE)))
    (kept,) = (server.folder / "run").rglob("identity")
    kept.unlink()  # as an earlier version leaves it
    (server.state_dir / "identity").write_text("{")
    with pytest.raises(StateError, match="not a valid identity file") as caught:
        server.load()
    assert "Containers running on this host keep their network" in caught.value.hint
    assert "Objects known only to this host lose their names" in caught.value.hint


@pytest.mark.parametrize(("state", "alarmed"), [("whole", False), ("lost", True), ("emptied", False)])
async def test_containers_that_no_record_explains_are_told_of_when_they_are_cut_off(
    server, mock_clock, state, alarmed
):
    if state != "emptied":
        server.load((Kind.MEMBER, member(HERE)))
    if state == "lost":
        (server.state_dir / "journal").unlink()
        shutil.rmtree(server.folder / "run")
    server.plug("mhdeadbeef")
    async with server.reconciling() as cluster:
        with capture_logs() as logged:
            await passes(mock_clock, ALONE_S / 2)
            assert "cut-off" not in cluster.alarms
            await passes(mock_clock, ALONE_S / 2)
        assert [line["devices"] for line in logged if "devices" in line] == ["mhdeadbeef"]
        assert ("mhdeadbeef" in cluster.alarms.get("cut-off", "")) == alarmed


async def test_start_after_a_reboot_suspects_a_restore_until_its_doubts_are_on_disk(server):
    async def awaited(*, completes):
        async with server.started() as cluster, trio.open_nursery() as nursery:
            if completes:
                nursery.start_soon(cluster.disk.run, cluster.store.everything)
                await startup.end_first_start(cluster)
                nursery.cancel_scope.cancel()
            return server.host.journal.had_copy, [each.id for each in cluster.node.freshness.waiting_for(0)]

    server.load((Kind.MEMBER, member(HERE)), (Kind.MEMBER, member(THERE), PEER))
    shutil.rmtree(server.folder / "run")
    assert await awaited(completes=False) == (False, [PEER])
    assert await awaited(completes=True) == (False, [PEER])
    assert await awaited(completes=False) == (True, [PEER])


async def test_all_that_happened_to_the_state_at_once_is_told(server, mock_clock):
    async with server.started() as cluster:
        journal = server.host.journal
        journal.notes, journal.lost, journal.restored = (
            ["older snapshot", "cut short"],
            "a record",
            "it is missing",
        )
        with capture_logs() as logged:
            startup.report_lost_or_cloned_state(cluster, cluster.features.endpoints.adoption, server.host)
        assert [line["note"] for line in logged if line["event"] == "state"] == journal.notes
        assert [*cluster.alarms, *(alarm.kind.code for alarm in cluster.node.take_events())] == [
            "state-restored",
            "rolled-back",
        ]


async def test_hosts_answer_each_others_queries_unless_one_is_expelled_or_another_was_meant(
    server, tmp_path_factory, mock_clock
):
    other = Server(tmp_path_factory.mktemp("host"))
    other.address = THERE
    async with server.started() as here, other.started() as there, trio.open_nursery() as nursery:
        nursery.start_soon(there.peers.streams.serve)
        question = Address(THERE, gossip_port()), Query("weather", b"")
        (reply,) = await here.peers.streams.query(there.me, *question)
        assert "does not support the query 'weather'" in reply.error
        with pytest.raises(FAILURES):
            await here.peers.streams.query(PEER, *question)
        there.node.authority.expelled[here.me] = Forgotten("h", "p")
        with pytest.raises(FAILURES):
            await here.peers.streams.query(there.me, *question)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("doubt", ["", "not in sync", "void endpoint", "endpoint without attachment"])
async def test_a_device_without_a_record_is_deleted_only_without_any_doubt(server, mock_clock, doubt):
    server.plug("mhdeadbeef")
    async with server.reconciling() as cluster:
        if doubt == "void endpoint":
            cluster.features.endpoints.voided.records[PEER] = None
        elif doubt == "endpoint without attachment":
            cluster.endpoints[PEER] = Endpoint(PEER, cluster.me, "web", 5, (), bytes(6), "eth0")
        elif doubt == "not in sync":
            cluster.node.in_sync = lambda now: False
        await passes(mock_clock, ALONE_S)
        assert ("mhdeadbeef" in server.state.links) == bool(doubt)


async def test_what_others_do_to_the_kernel_reaches_whom_it_concerns(server, mock_clock, monkeypatch):
    async with server.reconciling() as cluster:
        await blue_with_web(cluster)
        steps, before = Steps(monkeypatch), len(cluster.events.recent())
        steps.skip("address", cluster.features.hosts.own_address, "changed")
        server.send_event.send_nowait(KernelEvent("address", 2, "card0"))
        await passes(mock_clock, 1)
        assert steps.take() == ["address"]
        for what in ("added", *["restored"] * FIGHT_REPAIRS_PER_MIN):
            server.openings.edits = [AcceptRuleChange(ForeignChain("ip", "filter", "FORWARD"), what)]
            server.send_event.send_nowait(KernelEvent("other firewall"))
            await passes(mock_clock, 5)
        told = [event["kind"] for event in cluster.events.recent()[before:]]
        assert told == ["forward-opened", *["kernel-repaired"] * FIGHT_REPAIRS_PER_MIN, "kernel-fight"]


async def test_the_node_knows_the_wall_clock_and_the_operator_of_the_day_and_its_ring_is_kept(
    server, mock_clock, monkeypatch
):
    given = {}
    monkeypatch.setattr(startup, "Node", lambda **said: given.update(said) or Node(**said))
    monkeypatch.setattr(
        startup, "TrustCredentials", lambda *said: given.update(trusts=said) or TrustCredentials(*said)
    )
    monkeypatch.setattr(startup, "time", SimpleNamespace(time=lambda: 5000.0, time_ns=time.time_ns))
    mock_clock.jump(100)
    async with server.started() as cluster:
        cluster.operator = b"new"
        key, cluster_id, operator = given["trusts"]
        assert (key, cluster_id, operator(), given["wall_offset_s"]) == (
            server.host.who.key,
            cluster.cluster_id,
            (b"new",),
            4900,
        )
        cluster.node.sealer = SimpleNamespace(keyring=keys.Keyring((keys.RingKey(2, b"n" * 32),)))
        await cluster.features.hosts.ring_file.save(cluster)
    assert server.load().ring.primary.id == 2


async def test_all_repairs_of_the_kernel_and_of_the_tunnel_are_counted(server, mock_clock, monkeypatch):
    server.wireguard = lambda secret: FakeWireguard()
    monkeypatch.setattr(startup.Cluster, "tunnel", lambda *_: WANT)
    async with server.reconciling() as cluster:
        chains = [ForeignChain(family, "filter", "FORWARD") for family in ("ip", "ip6")]
        await blue_with_web(cluster)
        cluster.wireguard.seen.peers.clear()
        for what in ("added", "restored"):
            server.openings.edits = [AcceptRuleChange(chain, what) for chain in chains]
            server.send_event.send_nowait(KernelEvent("route", 0, ""))
            await passes(mock_clock, 5)
        assert [
            event["count"] for event in cluster.events.recent() if event["kind"] == "kernel-repaired"
        ] == [
            1,
            2,
        ]
