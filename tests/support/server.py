"""Runs the daemon's start-up on loopback, over the fake kernel."""

import contextlib
import os
import socket
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from meshd import config, startup
from meshd.core.wire import keys
from meshd.features.hosts import ownaddress
from meshd.model import Address, Item, Kind, MemberFacts, Version
from meshd.system.agent.watchdog import Watchdog
from meshd.system.kernel.host.underlay import Underlay
from tests.support.cluster import with_features
from tests.support.machine import Machine

RING = keys.Keyring((keys.RingKey(1, b"k" * 32),))
PEER = b"p" * 16
HERE, THERE = (socket.inet_ntoa((127 << 24 | os.getpid() << 2 | last).to_bytes(4)) for last in (1, 2))
"""Addresses of loopback that no other run of the tests has."""


def gossip_port():
    """Return this process's port. The workers of one run share HERE, because they are forked after the import."""
    return 20000 + os.getpid() % 12000  # between meshd's default ports and the ephemeral ones


class Server(Machine):
    """A host's files, and its kernel with all that a start asks of it."""

    def __init__(self, folder):
        super().__init__(folder / "state")
        self.folder, self.source, self.address = folder, folder / "meshd.toml", HERE
        self.send_event, self.events = trio.open_memory_channel(10)
        self.state_dir.mkdir(mode=0o700)
        (folder / "run").mkdir()
        (folder / "keyring").write_text(keys.format_keyring(RING))
        self.configure()

    def forget_connections(self, changed):
        pass

    def configure(self, more="", plugin=""):
        """Write the settings; ``more`` begins in [gossip]."""
        self.source.write_text(
            f'[host]\nname = "h"\nstate_dir = "{self.state_dir}"\nrun_dir = "{self.folder}/run"\n'
            f'docker_plugin_socket = "{plugin}"\n[gossip]\nport = {gossip_port()}\nkeyring = "{self.folder}/keyring"\n{more}'
        )
        self.settings = config.parse(self.source.read_text(), "f")

    def underlay(self, wanted, mark):
        self.asked = wanted, mark
        return Underlay(self.address, "card0", 1400, ())

    def public_interfaces(self):
        return frozenset()

    def offload(self, nics):
        return ["offloading"]

    def wireguard(self, secret):
        return SimpleNamespace(
            secret=secret,
            remove=lambda *_: None,
            kind=lambda name: "",
            former_devices=lambda *_: [],
            delete_devices=lambda _: None,
        )

    def load(self, *records):
        """Load the state and end. ``records`` are written first: kind, body, and the id if it is not this host's."""
        with contextlib.ExitStack() as stack:
            host = startup.load_host_state(self.settings, stack)
            for kind, body, *other in records:
                id_ = other[0] if other else host.who.host
                writer = body.session if kind == Kind.MEMBER else id_
                host.journal.append([Item(kind, id_, Version(1, 0, writer), body)])
            return host

    @contextlib.asynccontextmanager
    async def started(self):
        with contextlib.ExitStack() as stack:
            host = startup.load_host_state(self.settings, stack)
            self.place = await startup.bind_underlay_sockets(self.settings, host, self, stack)
            self.host = await startup.replace_cloned_identity(self.settings, host, self.place, stack)
            self.watchdog = Watchdog(30)
            cluster = with_features(
                startup.build_daemon(
                    self.settings, self.source, self.host, self.place, self, self.events, self.watchdog
                )
            )
            startup.report_lost_or_cloned_state(cluster, cluster.features.endpoints.adoption, self.host)
            for event in cluster.node.take_events():
                cluster.on_event(event)
            yield cluster

    @contextlib.asynccontextmanager
    async def reconciling(self):
        async with self.started() as cluster, trio.open_nursery() as nursery:
            cluster.tasks.start(nursery)
            nursery.start_soon(cluster.disk.run, cluster.store.everything)
            await cluster.features.hosts.own_record.publish(
                ownaddress.host_facts(cluster, self.place.underlay)
            )
            await cluster.reconciler.start()
            nursery.start_soon(cluster.reconciler.run)
            yield cluster
            nursery.cancel_scope.cancel()


def open_in(folder):
    """Return the files below a folder that this process has open."""
    files = []
    for fd in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # closed by now, like the one that listed the folder
            files.append(os.readlink(f"/proc/self/fd/{fd}"))
    return [file for file in files if file.startswith(f"{folder}/")]


@pytest.fixture
def server(tmp_path_factory, monkeypatch):
    made = Server(tmp_path_factory.mktemp("host"))  # short enough for sockets
    made.files = {"/etc/machine-id": "machine", "/proc/sys/kernel/random/boot_id": "b"}
    monkeypatch.setattr(startup, "read_text_or_empty", made.files.__getitem__)
    yield made
    assert open_in(made.folder) == []


def member(host):
    return MemberFacts("h", Address(host, 0).packed, gossip_port(), b"s" * 16)


async def passes(clock, seconds):
    await trio.testing.wait_all_tasks_blocked()
    clock.jump(seconds)
    await trio.testing.wait_all_tasks_blocked()
