"""What the CNI executable does in a container's namespace, and what it tells the daemon.

Its ``main`` runs on a thread in a host's namespace. The daemon's answers are canned, and packed by the daemon's own code."""

import concurrent.futures
import contextlib
import fcntl
import ipaddress
import json
import os
import posix
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshcni import plugin
from meshd.runtimes.cni import records
from meshd.system.kernel.devices import inside
from tests.kernel.conftest import Netns

V4, V6, GATEWAY = (ipaddress.ip_address(ip).packed for ip in ("10.1.0.2", "fd00::2", "10.1.0.1"))
DEFAULT = inside.Route(ipaddress.ip_network("0.0.0.0/0"), GATEWAY)
DONE = records.success_response(b'{"ips": []}')
PIECE = 50  # bytes that one read or write moves


class Runtime:
    """Calls the plugin. ``calls``: what the daemon was asked. ``synced``: what the queue held at each fsync."""

    def __init__(self, folder, monkeypatch, host, container):
        self.folder, self.monkeypatch, self.host, self.container = folder, monkeypatch, host, container
        self.calls, self.synced, self.config = [], [], {}

    def __call__(self, command, *answers, **variables):
        """Return status and output. An answer is a body, (status, body), or a function that returns a body."""
        said = {"CNI_COMMAND": command, "CNI_CONTAINERID": "c-nobodys", "CNI_IFNAME": "eth0",
                "CNI_NETNS": f"/run/netns/{self.container.name}", **variables}  # fmt: skip
        (self.folder / "in").write_text(
            json.dumps({"cniVersion": "0.4.0", "socket": f"{self.folder}/cni.sock", **self.config})
        )
        with contextlib.ExitStack() as stack:
            self._be_process(stack, said)
            listener = stack.enter_context(
                socket.create_server(f"{self.folder}/cni.sock", family=socket.AF_UNIX)
            )
            stack.callback((self.folder / "cni.sock").unlink)
            threads = stack.enter_context(concurrent.futures.ThreadPoolExecutor(2))
            stack.callback(listener.shutdown, socket.SHUT_RDWR)
            threads.submit(self._serve, listener, iter(answers))
            # a thread begins in its maker's namespace
            status = self.host.call(threads.submit, plugin.main).result()
        return status, json.loads((self.folder / "out").read_text() or "null")

    def _be_process(self, stack, variables):
        """Give the plugin an environment, input and output of its own, and close its files and sockets at the end."""
        opened = set()
        stack.callback(lambda: [*map(os.close, opened)])

        def open_(*args, **more):
            opened.add(descriptor := os.open(*args, **more))
            return descriptor

        standard = {
            0: open_(self.folder / "in", os.O_RDONLY),
            1: open_(self.folder / "out", os.O_WRONLY | os.O_CREAT | os.O_TRUNC),
        }
        own = {
            "environ": {key.encode(): value.encode() for key, value in variables.items()},
            "open": open_,
            "close": lambda descriptor: opened.remove(descriptor) or os.close(descriptor),
            "read": lambda descriptor, _: os.read(standard.get(descriptor, descriptor), PIECE),
            "write": lambda descriptor, data: os.write(standard.get(descriptor, descriptor), data[:PIECE]),
            "fsync": lambda descriptor: self.synced.append((os.path.isdir(descriptor), self.queued())),
        }
        self.monkeypatch.setattr(plugin, "posix", SimpleNamespace(**vars(posix) | own))
        closing = {"socket": lambda *args: stack.enter_context(socket.socket(*args))}
        self.monkeypatch.setattr(plugin, "_socket", SimpleNamespace(**vars(socket) | closing))

    def _serve(self, listener, answers):
        while True:
            with listener.accept()[0] as connection, connection.makefile("rb") as stream:
                head = [stream.readline() for _ in range(5)]
                assert (head[0], head[2]) == (b"POST /cni HTTP/1.1\r\n", b"Connection: close\r\n")
                self.calls.append(records.parse_request(stream.read(int(head[3].split()[1]))))
                answer = next(answers, b"")
                answer = answer() if callable(answer) else answer
                connection.sendall(
                    b"HTTP/1.1 %d \r\n\r\n%s" % (answer if isinstance(answer, tuple) else (200, answer))
                )

    def commands(self):
        return [call.environment["CNI_COMMAND"] for call in self.calls]

    def queued(self):
        return [
            records.parse_request(body).environment["CNI_COMMAND"]
            for _, body in records.queued_del_requests(self.folder)
        ]


@pytest.fixture(scope="module")
def bare():
    """A namespace for the tests that change nothing in it."""
    with contextlib.closing(Netns()) as made:
        yield made


@pytest.fixture
def runtime(tmp_path, monkeypatch, bare):
    return Runtime(tmp_path, monkeypatch, bare, bare)


@pytest.fixture
def container(runtime, make_netns):
    """A container with IPv6 turned off, whose link is still on the host."""
    runtime.host, runtime.container = make_netns(), make_netns()
    runtime.host.run(
        "ip", "link", "add", "mh1", "up", "type", "veth", "peer", "mp1", "address", "02:00:00:00:00:07"
    )
    runtime.container.call(Path("/proc/sys/net/ipv6/conf/default/disable_ipv6").write_text, "1")
    return runtime.container


@pytest.mark.parametrize(
    ("damage", "says"),
    [
        ("link del eth0", "there is no interface eth0"),
        ("link set eth0 down", "eth0 is down"),
        ("link set eth0 address 02:00:00:00:00:08", "eth0 has MAC 02:00:00:00:00:08"),
        ("address del fd00::2/64 dev eth0", "eth0 does not have fd00::2/64"),
        ("route del default", "the default route via 10.1.0.1 is missing"),
    ],
)
def test_without_a_ready_daemon_check_compares_the_namespace_with_the_result(
    runtime, container, damage, says
):
    steps = inside.move_and_configure_steps("mp1", "eth0", 1400, [(V4, 24), (V6, 64)], [DEFAULT], moved=False)
    runtime("ADD", records.success_response(b"{}", steps))
    runtime.config["prevResult"] = {
        "interfaces": [{"name": "mh1"}, {"name": "eth0", "mac": "02:00:00:00:00:07", "sandbox": "/ns"}],
        "ips": [{"address": address, "interface": 1} for address in ("10.1.0.2/24", "fd00::2/64")],
        "routes": [{"dst": "0.0.0.0/0", "gw": "10.1.0.1"}],
    }
    for silence in (b"", records.encode_error_response(11, "meshd is starting", "")):
        assert runtime("CHECK", silence) == (0, None)
    assert runtime("CHECK", records.encode_error_response(3, "no such endpoint", ""))[1]["code"] == 3
    container.run("ip", *damage.split())
    status, error = runtime("CHECK", b"")
    assert (status, error["code"]) == (1, 103)
    assert says in error["msg"]
    runtime.config["prevResult"] = {"interfaces": 5}
    assert runtime("CHECK", b"")[1]["code"] == 11


def test_an_add_configures_the_link_and_may_be_repeated_and_a_check_tells_what_is_there(runtime, container):
    for moved in (False, True):
        steps = inside.move_and_configure_steps(
            "mp1", "net10", 1400, [(V4, 24), (V6, 64)], [DEFAULT], moved=moved
        )
        assert runtime("ADD", records.success_response(b'{"ips": []}', steps), CNI_IFNAME="net10") == (
            0,
            {"ips": []},
        )
    many = [f"address add 10.2.0.{number}/32 dev lo" for number in range(200)]  # a dump of several reads
    container.run("ip", "-batch", "-", input="\n".join(many))
    assert runtime("CHECK", records.success_response(), CNI_IFNAME="net10") == (0, None)
    (link,) = container.json("ip", "-j", "link", "show", "net10")
    assert (link["mtu"], runtime.calls[0].link) == (1400, b"")
    with container.call(socket.socket) as there:
        cookie = int.from_bytes(there.getsockopt(socket.SOL_SOCKET, 71, 8), sys.byteorder)
    for call in runtime.calls[1:]:
        seen = inside.parse_container_state(call.link, call.addresses, call.routes)
        assert (call.cookie, seen.ifindex, seen.mac.hex(), seen.up) == (
            cookie,
            link["ifindex"],
            "020000000007",
            True,
        )
        assert seen.addresses >= {(V4, 24), (V6, 64)}
        assert seen.defaults == ((socket.AF_INET, link["ifindex"], GATEWAY, 0),)


@pytest.mark.parametrize(("made", "announces"), [("mu1", "1"), ("mp2", "0")])
def test_only_an_interface_on_the_lan_announces_its_addresses(runtime, container, made, announces):
    runtime.host.run("ip", "link", "set", "mp1", "name", made)
    steps = inside.move_and_configure_steps(made, "eth0", 1400, [(V4, 24), (V6, 64)], [], moved=False)
    assert runtime("ADD", records.success_response(b"{}", steps)) == (0, {})
    settings = ("/proc/sys/net/ipv4/conf/eth0/arp_notify", "/proc/sys/net/ipv6/conf/eth0/ndisc_notify")
    assert container.run("cat", *settings).stdout.split() == [announces] * 2


@pytest.mark.parametrize(
    ("steps", "said"),
    [
        (inside.move_and_configure_steps("mp1", "eth0", 1400, [], [], moved=False), "mp1 cannot be moved into the namespace as eth0: No such device"),
        ([inside.Step(True, "no IPv6", b"")], "no IPv6: No such file or directory"),
        (inside.move_and_configure_steps("", "lo", 1400, [], [DEFAULT], moved=True), "lo cannot have the route 0.0.0.0/0: Nexthop has invalid gateway"),
        (inside.move_and_configure_steps("", "a" * 200, 1400, [], [], moved=True), f"{'a' * 200} cannot be found in the namespace: Attribute failed policy validation"),
    ],
    ids=["errno", "sysctl", "words", "words and further attributes"],
)  # fmt: skip
def test_a_refusal_is_told_in_the_kernels_words_and_the_add_taken_back(runtime, steps, said):
    error = {"cniVersion": "0.4.0", "code": 100, "msg": said, "details": "this attempt was rolled back"}
    assert runtime("ADD", records.success_response(b"{}", steps), DONE) == (1, error)
    assert (runtime.commands(), runtime.queued()) == (["ADD", "DEL"], [])


def test_an_add_looks_again_and_for_sockets_when_the_daemon_asks(runtime):
    assert runtime("ADD", records.recheck_response(), records.ask_socket_owner([1]), DONE) == (0, {"ips": []})
    assert [(call.turn, call.looks) for call in runtime.calls] == [(1, True), (2, True), (2, False)]


def test_no_second_add_begins_in_a_container_meanwhile(runtime, bare):
    def locked():
        with open(f"/run/netns/{bare.name}") as namespace:
            try:
                fcntl.flock(namespace, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return DONE
        return records.encode_error_response(7, "not locked", "")

    assert runtime("ADD", locked) == (0, {"ips": []})


@pytest.mark.parametrize("command", ["ADD", "DEL", "CHECK", "GC", "STATUS"])
def test_the_daemon_gets_cnis_variables_alone_and_its_refusal_is_final(runtime, command):
    told = runtime(
        command, records.encode_error_response(7, "no", ""), CNI_ARGS="a=b", CNI_PATH="/x", PASSWORD="secret"
    )
    assert told == (1, {"cniVersion": "0.4.0", "code": 7, "msg": "no"})
    (call,) = runtime.calls
    assert call.config == (runtime.folder / "in").read_bytes()
    assert call.environment.keys() == {
        "CNI_COMMAND",
        "CNI_CONTAINERID",
        "CNI_IFNAME",
        "CNI_NETNS",
        "CNI_ARGS",
    }


@pytest.mark.parametrize(
    ("command", "answer", "queued"),
    [("ADD", b"", ["DEL"]), ("ADD", DONE[:-5], ["DEL"]), ("ADD", (500, DONE), ["DEL"]), ("ADD", (503, b""), []), ("CHECK", b"", [])],
    ids=["none", "cut", "failed", "busy", "check"],
)  # fmt: skip
def test_without_an_answer_the_runtime_tries_again_and_what_may_be_there_is_deleted(
    runtime, command, answer, queued
):
    assert (runtime(command, answer)[1]["code"], runtime.queued()) == (11, queued)


def test_a_del_is_on_disk_before_the_daemon_can_see_it_and_is_the_daemons_to_remove(runtime, tmp_path):
    os.chown(tmp_path, 71, 72)
    assert runtime("DEL") == (0, None)
    assert runtime.synced == [(False, []), (True, ["DEL"])]
    found = [path.stat() for path in (tmp_path / "cni-del", *tmp_path.glob("cni-del/*"))]
    assert [(each.st_uid, each.st_gid, each.st_mode & 0o777) for each in found] == [
        (71, 72, 0o755),
        (71, 72, 0o600),
    ]


@pytest.mark.parametrize(
    ("path", "code", "said"),
    [("/proc/self/ns/uts", 4, ""), ("{}/fifo", 4, "is not a network namespace"), ("{}/fifo/x", 3, ""), ("/" + "x" * 300, 4, "too long"),
     ("", 4, "not set"), ("{}/none", 3, ""), ("/proc/self/ns/net", 4, "own network namespace")],
    ids=["another kind", "fifo", "below a file", "long", "empty", "gone", "the host's"],
)  # fmt: skip
def test_the_daemon_is_not_asked_about_what_cannot_be_entered(runtime, tmp_path, path, code, said):
    os.mkfifo(tmp_path / "fifo")
    _, told = runtime("ADD", CNI_NETNS=path.format(tmp_path))
    assert (told["code"], told["msg"].endswith(said), runtime.calls) == (code, True, [])


def test_nothing_is_given_away_through_a_link_that_took_the_new_queues_place(runtime, tmp_path, monkeypatch):
    (tmp_path / "roots").mkdir()
    os.chown(tmp_path, 71, 72)
    monkeypatch.setattr(posix, "mkdir", lambda path, _mode: os.symlink(tmp_path / "roots", path))
    assert (runtime("DEL")[1]["code"], (tmp_path / "roots").stat().st_uid) == (5, 0)


def test_a_del_belongs_to_the_queues_owner_and_overwrites_no_file(runtime, tmp_path, monkeypatch):
    monkeypatch.setattr("time.time_ns", lambda: 7)
    (queue := tmp_path / "cni-del").mkdir()
    os.chown(queue, 71, 72)
    assert runtime("DEL") == (0, None)
    (left,) = queue.iterdir()
    assert (left.name, left.stat().st_uid, left.stat().st_gid) == (f"{'0' * 19}7-{os.getpid()}", 71, 72)
    (draft := queue / f".{left.name}").write_text("another's")
    assert (runtime("DEL")[0], draft.read_text()) == (1, "another's")


def test_the_daemon_is_told_which_of_the_sockets_that_it_named_are_the_containers(runtime, monkeypatch):
    monkeypatch.setattr(plugin, "own_sockets", {b"7,8": b"8"}.__getitem__)
    sent, pack = [], plugin.pack_records
    monkeypatch.setattr(
        plugin, "pack_records", lambda request: sent.append(dict(request)[b"S"]) or pack(request)
    )
    assert (runtime("ADD", records.ask_socket_owner([7, 8]), DONE), sent) == ((0, {"ips": []}), [b"", b"8"])
