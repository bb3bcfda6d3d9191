"""Docker's default address for published ports: how it is read, and how the driver applies it."""

import json
import os

import pytest
import trio

from meshd.runtimes.docker.helper import bindaddress
from meshd.runtimes.docker.helper.bindaddress import OPTION
from tests.support.world import World
from tests.unit.runtimes.docker.dockerd import EP2, ROOT, Engine, blue

FLAG = "--default-network-opt"


def settings(address):
    return json.dumps({"debug": True, "default-network-opts": {"bridge": {OPTION: address}}})


@pytest.fixture
def dockerd(tmp_path, monkeypatch):
    """Return a function that makes this process a dockerd with a daemon.json and flags."""
    monkeypatch.setattr(bindaddress, "PROC", tmp_path)
    monkeypatch.setattr(bindaddress, "DAEMON_JSON", tmp_path / "daemon.json")
    process = tmp_path / str(os.getpid())
    process.mkdir()
    (process / "cwd").symlink_to(tmp_path)
    if ROOT.pid != os.getpid():  # the engine's calls name the process that forked this worker
        (tmp_path / str(ROOT.pid)).symlink_to(process)

    def start(text, *flags, encoding="utf-8"):
        (process / "cmdline").write_text("\0".join(["dockerd", *flags, ""]))
        if text is not None:
            (tmp_path / "daemon.json").write_text(text, encoding)
        return os.getpid()

    return start


@pytest.mark.parametrize(
    ("text", "flags", "expected"),
    [
        (None, (), ""),
        (" \n", (), ""),
        ('{"ip": "127.0.0.1", "default-network-opts": {"bridge": null}}', (), ""),
        (settings("0.0.0.0"), (), ""),
        (settings("127.0.0.1"), (), "127.0.0.1"),
        (settings("::ffff:127.0.0.1"), (), "127.0.0.1"),
        (settings("::"), (), "::"),
        (None, ("-D", FLAG, f"bridge={OPTION}=10.0.0.1"), "10.0.0.1"),
        (None, (f"{FLAG}=bridge={OPTION}=10.0.0.1", f"{FLAG}=bridge=mtu=1400"), "10.0.0.1"),
        (None, (f"{FLAG}=overlay={OPTION}=10.0.0.1",), ""),
        (settings("127.0.0.1"), ("--config-file", os.devnull), ""),
        (settings("127.0.0.1"), ("--config-file=daemon.json",), "127.0.0.1"),
    ],
)
def test_the_default_comes_from_the_flags_or_the_file(dockerd, text, flags, expected):
    assert bindaddress.of_process(dockerd(text, *flags)) == expected


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_from_windows_is_read(dockerd, encoding):
    assert bindaddress.of_process(dockerd(settings("127.0.0.1") + "\r\n", encoding=encoding)) == "127.0.0.1"


@pytest.mark.parametrize(
    ("text", "flags"),
    [("{", ()), ("[]", ()), (settings("localhost"), ()), (None, ("--config-file=/nonexistent",))],
)
def test_an_unreadable_default_is_an_error(dockerd, text, flags):
    with pytest.raises(OSError, match=r"daemon\.json|/nonexistent"):
        bindaddress.of_process(dockerd(text, *flags))


async def test_the_engine_is_the_process_that_answers_on_its_socket(dockerd, tmp_path, nursery):
    dockerd(settings("127.0.0.1"))

    async def answer(stream):
        await stream.receive_some()
        await stream.send_all(b"HTTP/1.0 200 OK\r\n\r\n")

    with trio.socket.socket(trio.socket.AF_UNIX) as sock:
        await sock.bind(str(tmp_path / "s"))
        sock.listen()
        await nursery.start(trio.serve_listeners, answer, [trio.SocketListener(sock)])
        assert await bindaddress.of_engine(str(tmp_path / "s")) == "127.0.0.1"
        nursery.cancel_scope.cancel()


async def engine_with_a_network():
    engine = Engine(World(1).hosts[0])
    await blue(engine.cluster)
    await engine.create(options={"network": "blue"}, ipam={"network": "blue"})
    return engine


async def test_only_a_port_without_an_address_takes_the_default(dockerd):
    dockerd(settings("127.0.0.1"))
    engine = await engine_with_a_network()
    await engine.run(ports=[{}, {"HostIP": "0.0.0.0", "HostPort": 81, "HostPortEnd": 81}])
    (endpoint,) = engine.cluster.endpoints.values()
    assert endpoint.published == ("0.0.0.0:81:80/tcp", "127.0.0.1:8080:80/tcp")


async def test_only_a_port_without_an_address_is_refused_if_the_default_is_unknown(dockerd):
    dockerd("{")
    engine = await engine_with_a_network()
    assert "cannot read Docker's default address" in (await engine.run(ports=[{}]))["Err"]
    assert not any(each.published for each in engine.cluster.endpoints.values())
    assert "Err" not in await engine.run(EP2, ports=[{"HostIP": "127.0.0.1"}])
