"""The warnings of init, join and doctor about a Docker Swarm on the same host."""

import json
import re
import socket

import pytest

from meshctl.setup import swarm
from meshctl.setup.token import Token, encode, new_ring_key_text
from meshd.config import Settings
from tests.support import manual

TOKEN = encode(Token(("127.0.2.1:7947",), new_ring_key_text(bytes(34)), ()))
COMMANDS = [("init", "--bind", "127.0.0.1"), ("join", TOKEN, "--bind", "127.0.0.1")]
WORKER = {"LocalNodeState": "active"}
PORT, POOL = "also uses UDP port 4789,", "takes subnets from 10.0.0.0/8,"
ASSUMED = ["port 4789 (its default; only a manager can tell)", "10.0.0.0/8 (its default;"]


def manager(port=4789, pools=None):
    return {**WORKER, "Cluster": {"DataPathPort": port, "DefaultAddrPool": pools}}


@pytest.fixture
def docker(daemon, docker_socket):
    """Let the fake daemon also answer for Docker. Returns a function that sets the Swarm's state."""
    docker_socket.symlink_to(daemon.path)
    return lambda state: daemon.answers.update({"GET /info": (200, {"Swarm": state})})


@pytest.mark.parametrize(
    ("state", "settings", "expected"),
    [
        (manager(), {}, [PORT, POOL]),
        (manager(port=0), {}, [PORT, POOL]),  # created before Docker had that setting
        (manager(port=7789), {}, [POOL]),
        (manager(port=7789, pools=["10.20.0.0/16"]), {}, []),
        (manager(port=7789, pools=["10.20.0.0/16", "10.200.0.0/16"]), {}, ["from 10.200.0.0/16, which"]),
        (manager(port=7789), {"vxlan.port": 7789, "pools.v4": ["172.16.0.0/16"]}, ["port 7789,"]),
        (WORKER, {}, ASSUMED),
        (WORKER, {"vxlan.port": 4790, "pools.v4": ["172.16.0.0/16"]}, []),
        ({"LocalNodeState": "locked"}, {}, ASSUMED),
        ({"LocalNodeState": "inactive"}, {}, []),
    ],
)
def test_only_what_collides_is_reported(docker, state, settings, expected):
    docker(state)
    for part, warning in zip(expected, swarm.find_collisions(settings), strict=True):
        assert part in warning


@pytest.mark.parametrize(
    "answer", [b"", b"nonsense", (500, {"message": "no"}), (200, []), (200, {"Swarm": None})]
)
def test_an_unusable_answer_gives_no_warning(daemon, docker, answer):
    daemon.answers["GET /info"] = answer
    assert swarm.find_collisions({}) == []
    assert daemon.asked() == ["GET /info"]


@pytest.mark.parametrize("command", COMMANDS)
def test_a_hung_docker_does_not_hang_init_or_join(meshctl, monkeypatch, docker_socket, command):
    monkeypatch.setattr(swarm, "ANSWER_S", 0.01)
    with socket.socket(socket.AF_UNIX) as hung:
        hung.bind(str(docker_socket))
        hung.listen()
        result = meshctl(*command)
    assert result.exit_code == 0
    assert "Swarm" not in result.stderr


@pytest.mark.parametrize("command", COMMANDS)
def test_init_and_join_warn_succeed_and_heed_an_existing_configuration(meshctl, docker, tmp_path, command):
    docker(manager())
    elsewhere = ("--socket", str(tmp_path / "no-daemon"), "-o", "json")
    first = meshctl(*elsewhere, *command)
    assert (first.exit_code, first.stderr.count("warning: Docker Swarm")) == (0, 2)
    with open(json.loads(first.stdout)["config"], "a") as config:
        config.write("[vxlan]\nport = 4790\n")
    again = meshctl(*elsewhere, *command)
    assert (again.exit_code, PORT in again.stderr, POOL in again.stderr) == (0, False, True)


@pytest.mark.parametrize(
    ("flags", "added"), [([], [("Swarm", "")]), (["--all"], [("Swarm", "host1")]), (["--host", "host2"], [])]
)
def test_doctor_compares_the_local_swarm_with_the_daemons_settings(meshctl, daemon, docker, flags, added):
    docker(manager())
    settings = {"host.name": "host1", "vxlan.port": 4790}
    daemon.answers["GET /v1/settings"] = (200, [{"key": key, "value": settings[key]} for key in settings])
    daemon.answers["GET /v1/doctor"] = (200, [{"check": "disk", "state": "ok", "detail": "", "host": ""}])
    result = meshctl("doctor", "--json", *flags)
    assert [(each["check"], each["host"]) for each in json.loads(result.stdout)] == [*added, ("disk", "")]
    assert result.exit_code == 0


def test_the_defaults_are_the_daemons(monkeypatch):
    monkeypatch.undo()
    defaults = Settings()
    assert [*swarm.DEFAULTS.values()] == [defaults.vxlan.port, [*defaults.pools.v4], defaults.docker.socket]


def test_the_table_for_weave_nets_users_names_existing_commands_and_options(meshctl):
    table = manual.sections(manual.page("docs/start/swarm.md"))["Coming from Weave Net"]
    commands = re.findall(r"`meshctl ([a-z ]+)(.*?)`", table)
    assert commands
    for words, arguments in commands:
        result = meshctl(*words.split(), "--help")
        assert f" {words.strip()} [OPTIONS]" in result.stdout
        assert all(f"{option} " in result.stdout for option in re.findall(r"--\S+", arguments))
