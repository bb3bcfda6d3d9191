"""What is said to wireguard-go, and what is made of its answers. A thread has its socket."""

import concurrent.futures
import errno
import socket
from pathlib import Path

import pytest

from meshd.core.plan.tunnel import ActualPeerState, DesiredPeer
from meshd.system.kernel.wireguard import userspace
from tests.kernel.inplace import refusal
from tests.kernel.layout import ip

GO = userspace.UserspaceWireguard()


@pytest.fixture
def answer(tmp_path, monkeypatch):
    """Return a function that has the next request answered, and gives a future of that request."""
    monkeypatch.chdir(tmp_path)  # a socket's path is short
    monkeypatch.setattr(userspace, "SOCKETS", Path())
    with concurrent.futures.ThreadPoolExecutor(1) as beside, socket.socket(socket.AF_UNIX) as server:
        server.bind("mw0.sock")
        server.listen()

        def serve(text):
            with server.accept()[0] as client:
                request = client.recv(1 << 16).decode()
                client.sendall(text.encode())
            return request

        yield lambda text="errno=0\n\n": beside.submit(serve, text)
        server.shutdown(socket.SHUT_RDWR)


def test_the_socket_is_where_wireguard_go_puts_it():
    assert userspace.control_socket_path("mw0") == Path("/run/wireguard/mw0.sock")


PEERS = {
    b"\xaa": DesiredPeer(ip("fd6d::1"), ip("192.0.2.1"), 7, 25),
    b"\xbb": DesiredPeer(ip("fd6d::2"), ip("2001:db8::2"), 8),
}


@pytest.mark.parametrize(
    ("method", "args", "said"),
    [
        (GO.set_device, (b"\x01\xff", 17947), "private_key=01ff listen_port=17947"),
        (GO.remove_peers, (PEERS,), "public_key=aa remove=true public_key=bb remove=true"),
        (
            GO.put_peers,
            (PEERS,),
            """public_key=aa endpoint=192.0.2.1:7 persistent_keepalive_interval=25
               replace_allowed_ips=true allowed_ip=fd6d::1/128
               public_key=bb endpoint=[2001:db8::2]:8 persistent_keepalive_interval=0
               replace_allowed_ips=true allowed_ip=fd6d::2/128""",
        ),
    ],
    ids=["device", "removal", "peers"],
)
def test_a_change_is_one_request(answer, method, args, said):
    request = answer()
    method("mw0", *args)
    assert request.result(60).split("\n") == ["set=1", *said.split(), "", ""]


def test_a_long_answer_is_read_whole_and_what_it_leaves_out_is_empty(answer):
    keys = [number.to_bytes(32) for number in range(1000)]
    request = answer("".join(f"public_key={key.hex()}\n" for key in keys) + "errno=0\n\n")
    assert GO.read("mw0") == (b"", 0, dict.fromkeys(keys, ActualPeerState(b"", b"", 0, 0, float("inf"))))
    assert request.result(60) == "get=1\n\n"


@pytest.mark.parametrize(
    ("text", "number", "words"),
    [
        ("errno=-98\n\n", errno.EADDRINUSE, "refused with error number -98"),
        ("listen_port=7\n", errno.ECONNRESET, "the connection was closed early"),
    ],
)
def test_a_refusal_and_half_an_answer_are_errors(answer, text, number, words):
    answer(text)
    assert refusal(GO.read, "mw0") == (number, f"wireguard-go, device mw0: {words}")


@pytest.mark.usefixtures("answer")
def test_one_that_is_silent_or_not_there_is_an_error(monkeypatch):
    monkeypatch.setattr(userspace, "ANSWER_S", 0.001)
    assert refusal(GO.read, "mw0") == (errno.EIO, "wireguard-go, device mw0: timed out")
    assert refusal(GO.read, "mw1") == (errno.ENOENT, "wireguard-go, device mw1: No such file or directory")


def test_a_relay_has_two_allowed_prefixes_and_can_keep_its_endpoint(answer):
    relay = DesiredPeer(ip("fd6d::1"), b"", 7, relayed=frozenset({(ip("fd6e::"), 80)}))
    request = answer()
    GO.put_peers("mw0", {b"\xaa": relay})
    said = request.result(60).split()
    assert [line for line in said if line.startswith(("allowed_ip", "endpoint"))] == [
        "allowed_ip=fd6d::1/128",
        "allowed_ip=fd6e::/80",
    ]
    answer("\n".join(said[1:]) + "\nerrno=0\n\n")
    assert GO.read("mw0")[2][b"\xaa"].several == relay.allowed
