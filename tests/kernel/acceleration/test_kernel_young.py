"""The map in which the programs record young TCP connections, and what the daemon makes of it."""

import socket
import struct
from collections import defaultdict
from contextlib import ExitStack

import pytest

from meshd.features.acceleration import young
from meshd.features.acceleration.libbpf import load_libbpf
from meshd.features.flows.tracked import LOOK_BACK
from meshd.features.policy.nftables.tracking import IDLE_S
from tests.kernel.acceleration.overlay import PORT, SILENT_PORT

YOUNG_MAX = 1 << 14
GRACEFUL = struct.pack("ii", 0, 0)


class Sets:
    """Stands for the policy's sets."""

    def __init__(self):
        self.sets = defaultdict(dict)

    def add(self, sets):
        for name, keys in sets.items():
            self.sets[name].update(keys)

    def delete(self, sets):
        for name, keys in sets.items():
            for key in keys:
                self.sets[name].pop(key, None)

    def add_to_copy(self, sets):
        pass

    def names(self):
        return {name for name, keys in self.sets.items() if keys}


class Record:
    """One host's young connections."""

    def __init__(self, host):
        self.host, self.tracker = host, Sets()
        self.map = host.maps.descriptor("young")
        self.young = young.YoungConnections(self.map, host.maps.descriptor("ended"), self.tracker)

    def names(self, port):
        """Return the sets that would have a connection from this port."""
        sets = self.host.netns.call(self.young.read_with_ended)
        mark = port.to_bytes(2) + b"\0\0"
        return {name for name, keys in sets.items() if any(mark in (key[-8:-4], key[-4:]) for key in keys)}

    def move_all(self):
        devices = {self.host.index(each.port) for each in self.host.containers}
        self.host.netns.call(self.young.move_all_of, devices, set())


@pytest.fixture
def records(overlay):
    overlay.restart("young")
    return [Record(host) for host in overlay.hosts]


def close(sock):
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, GRACEFUL)
    sock.shutdown(socket.SHUT_WR)


ENDINGS = {
    "open": (lambda client, server: None, {"open_{way}"}),
    "client's FIN": (lambda client, server: close(client), {"open_{way}", "half_{way}"}),
    "server's FIN": (lambda client, server: close(server), {"open_{way}", "half_{back}"}),
    "both FINs": (lambda client, server: (close(server), client.recv(1), close(client)), {"closed_{way}"}),
    "reset": (lambda client, server: server.close(), {"closed_{way}", "brief_{way}"}),
}


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_connection_is_recorded_as_the_policys_rules_would(overlay, records, ending, version):
    end, expected = ENDINGS[ending]
    port = 20_000 + 10 * [*ENDINGS].index(ending) + version
    with (
        overlay.counting() as counted,
        overlay.connection(version, socket.SOCK_STREAM, source_port=port) as ends,
    ):
        end(*ends)
        overlay.settle()
        found = [each.names(port) for each in records]
    assert counted["sampled"] == 0
    assert found == [
        {f"{name.format(way=way, back=back)}{version}" for name in expected}
        for way, back in (("out", "in"), ("in", "out"))
    ]


def test_a_connection_between_neighbours_has_an_entry_for_each(overlay, records):
    with overlay.connection(4, socket.SOCK_STREAM, to=overlay.neighbour, source_port=20_100):
        assert records[0].names(20_100) == {"open_in4", "open_out4"}


def test_an_unanswered_attempt_is_not_open(overlay, records):
    with overlay.client.socket(4, socket.SOCK_STREAM, 20_101) as client:
        client.setblocking(False)
        client.connect_ex((overlay.server.text[4], SILENT_PORT))
        overlay.settle()
        assert [each.names(20_101) for each in records] == [{"brief_out4"}, {"brief_in4"}]


def test_the_other_end_can_open_the_next_connection_between_two_ports(overlay, records):
    with overlay.connection(4, socket.SOCK_STREAM, source_port=20_102):
        records[0].move_all()
    assert records[0].tracker.names() == {"open_out4"}  # these sets miss its reset
    with (
        overlay.client.socket(4, socket.SOCK_STREAM, 20_102) as listener,
        overlay.server.socket(4, socket.SOCK_STREAM, PORT) as caller,
    ):
        listener.listen()
        caller.connect(listener.getsockname())
        overlay.settle()
        records[0].move_all()
        assert records[0].tracker.names() == {"open_in4"}
        assert "open_out4" in records[1].names(20_102)
        assert "open_in4" not in records[1].names(20_102)


def test_only_a_connection_that_has_lasted_is_moved_and_then_sampled(overlay, records, monkeypatch):
    first = records[0]
    with overlay.connection(4, socket.SOCK_STREAM, source_port=20_103) as (client, server):
        first.host.netns.call(first.young.move_lasting)
        assert (first.names(20_103), first.tracker.names()) == ({"open_out4"}, set())
        monkeypatch.setattr(young, "LASTING_S", -1)
        first.host.netns.call(first.young.move_lasting)
        assert (first.young.is_empty(), first.tracker.names()) == (True, {"open_out4"})
        with overlay.counting(first.host) as counted:
            close(client)
            assert server.recv(1) == b""
        assert counted["sampled"]


def test_a_full_map_leaves_new_connections_to_the_samples(overlay, records):
    first = records[0]
    device = first.host.index(overlay.neighbour.port)
    for number in range(YOUNG_MAX):
        key = struct.pack("=II16sI", device, 4, b"", number)
        assert not load_libbpf().bpf_map_update_elem(first.map, key, bytes(12), 0)
    with overlay.counting(first.host) as counted, overlay.connection(4, socket.SOCK_STREAM):
        overlay.settle()
    assert counted["sampled"] >= 3
    first.move_all()
    assert first.young.is_empty()


def test_a_pause_sends_packets_over_the_bridge_but_still_sees_connections_end(overlay, records):
    first = records[0]
    with ExitStack() as stack:
        client, server = stack.enter_context(overlay.connection(4, socket.SOCK_STREAM, source_port=20_104))
        first.host.maps.pause(True)
        stack.callback(first.host.maps.pause, False)
        with overlay.counting(first.host) as counted:
            ENDINGS["both FINs"][0](client, server)
            overlay.settle()
        assert counted.keys() <= {"unlisted", "unsupported"}
        assert first.names(20_104) == {"closed_out4"}


def test_a_recovered_connection_is_not_listed_until_its_next_ack(overlay, records):
    first = records[0]
    with overlay.connection(4, socket.SOCK_STREAM):
        first.host.netns.call(young.recover, first.map, first.tracker)
    (left_s,) = first.tracker.sets["open_out4"].values()
    assert IDLE_S / 2 < left_s < IDLE_S - LOOK_BACK.open
