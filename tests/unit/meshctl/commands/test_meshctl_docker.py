"""meshctl docker create: which `docker network create` it runs, and what it makes of Docker's answers."""

import json
import stat
import subprocess
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from meshctl.client import Client
from meshctl.dockercli import network_create_command
from meshctl.errors import Failed
from meshctl.main import cli

BLUE: dict[str, Any] = {
    "name": "blue",
    "driver": "overlay",
    "subnets": ["10.1.0.0/20", "10.2.0.0/24"],
    "gateways": ["10.1.0.1", "10.2.0.9"],
    "internal": False,
}
START = "docker network create --driver meshd --ipam-driver meshd --ipam-opt network=blue --opt network=blue"


@pytest.mark.parametrize(
    "more, host, name, words",
    [
        (
            {},
            None,
            None,
            f"{START} --subnet 10.1.0.0/20 --gateway 10.1.0.1 --subnet 10.2.0.0/24 --gateway 10.2.0.9 blue",
        ),
        (
            {"subnets": ["10.1.0.0/20", "fd00::/64"], "gateways": ["10.1.0.1", "fd00::1"], "internal": True},
            None,
            "azure",
            f"{START} --subnet 10.1.0.0/20 --gateway 10.1.0.1 --subnet fd00::/64 --gateway fd00::1 --ipv6 --internal azure",
        ),
        (
            {"subnets": ["10.1.0.0/20"], "gateways": ["10.1.0.1"]},
            "unix:///x.sock",
            None,
            f"{START} --subnet 10.1.0.0/20 --gateway 10.1.0.1 blue".replace(
                "docker", "docker --host unix:///x.sock", 1
            ),
        ),
    ],
)
def test_the_command_says_all_that_docker_cannot_know(
    more: dict[str, Any], host: str | None, name: str | None, words: str
) -> None:
    assert network_create_command({**BLUE, **more}, host, name) == words.split()


@pytest.mark.parametrize("network", ["none", "host"])
def test_networks_that_are_only_names_are_dockers_own(network: str) -> None:
    with pytest.raises(Failed, match="has a built-in network of that name"):
        network_create_command({**BLUE, "name": network}, None, "other")


def test_a_name_that_docker_has_itself_needs_another() -> None:
    with pytest.raises(Failed, match="Docker has a built-in network named bridge") as caught:
        network_create_command({**BLUE, "name": "bridge"}, None, None)
    assert "--name meshd-bridge" in caught.value.hint
    assert network_create_command({**BLUE, "name": "bridge"}, None, "meshd-bridge")[-1] == "meshd-bridge"
    for name in ("bridge", "none", "host"):
        with pytest.raises(Failed, match=f"Docker has a built-in network named {name}"):
            network_create_command(BLUE, None, name)


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A PATH with nothing on it, and a daemon that knows the network blue."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(Client, "get", lambda _self, *segments, **_: BLUE)
    return tmp_path


def docker_that(path: Path, script: str) -> None:
    program = path / "docker"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(program.stat().st_mode | stat.S_IXUSR)


def run(*args: str) -> Result:
    return CliRunner().invoke(cli, ["docker", "create", *args])


def test_what_docker_made_is_shown(path: Path) -> None:
    docker_that(path, "echo 4e3c5315884a")
    assert run("blue").output == "4e3c5315884a\n"
    told = json.loads(run("blue", "--name", "azure", "-o", "json").output)
    assert (told["network"], told["name"], told["id"]) == ("blue", "azure", "4e3c5315884a")
    assert told["command"][:3] == ["docker", "network", "create"]


@pytest.mark.parametrize(
    ("versions", "what"),
    [
        (
            "1.41 20.10.24 28.5.2",
            "needs Docker 28 or later, but the client is 20.10.24 and the engine is 28.5.2",
        ),
        ("1.51 28.5.2 28.5.2", "error: refused"),
    ],
)
def test_an_old_docker_is_named_as_the_reason_why_an_ipv6_only_network_fails(
    path, monkeypatch, versions, what
):
    six = BLUE | {"subnets": ["fd00::/64"], "gateways": ["fd00::1"]}
    assert network_create_command(six, None, None)[-3:] == ["--ipv6", "--ipv4=false", "blue"]
    monkeypatch.setattr(Client, "get", lambda *_: six)
    docker_that(path, f"case $1 in version) echo {versions};; *) echo refused >&2; exit 1;; esac")
    done = run("blue")
    assert done.exit_code == 1
    assert what in done.stderr


THERE: dict[str, Any] = {
    "Name": "blue",
    "Id": "4e3c5315884a",
    "Driver": "meshd:latest",
    "Internal": False,
    "IPAM": {"Driver": "meshd", "Config": [{"Subnet": "10.1.0.0/20", "Gateway": "10.1.0.1"}]},
    "Options": {"network": "blue"},
}


def docker_that_has(path: Path, network: dict[str, Any]) -> None:
    exists = "Error response from daemon: network with name blue already exists"
    inspected = f"case $* in *inspect*) echo '{json.dumps([network])}'; exit;; esac"
    docker_that(path, f"{inspected}\necho {exists} >&2; exit 1")


def test_a_network_that_docker_knows_already_is_told_as_at_the_first_time(path: Path) -> None:
    docker_that_has(path, THERE)
    done = run("blue", "-o", "json")
    assert (done.exit_code, json.loads(done.stdout)["id"]) == (0, "4e3c5315884a")
    assert done.stderr == "note: Docker already has network blue, as blue\n"


@pytest.mark.parametrize(
    "other, what",
    [
        (
            {"Driver": "bridge", "Options": None, "IPAM": {"Config": None}},
            "driver is bridge, not meshd; network is none, not blue",
        ),
        ({"Options": {"network": "red"}}, "network is red, not blue"),
        ({"Internal": True}, "internal is yes, not no"),
        ({"IPAM": {"Config": [{"Subnet": "10.9.0.0/20"}]}}, "10.9.0.0/20 is not a subnet of blue"),
        (
            {
                "Internal": True,
                "IPAM": {
                    "Config": [{"Subnet": cidr} for cidr in ("10.2.0.0/24", "10.9.0.0/20", "fd00::/64")]
                },
            },
            "internal is yes, not no; 10.9.0.0/20 is not a subnet of blue; fd00::/64 is not a subnet of blue",
        ),
    ],
)
def test_another_network_of_that_name_is_named_with_the_difference(
    path: Path, other: dict[str, Any], what: str
) -> None:
    docker_that_has(path, {**THERE, **other})
    done = run("blue", "-o", "json")
    assert (done.exit_code, done.stdout) == (1, "")
    assert (
        done.stderr.splitlines()[0]
        == f"error: Docker has a different network named blue: {what}; nothing was changed"
    )


@pytest.mark.parametrize(
    "script, what, hint",
    [
        ("echo Error response from daemon: remote: no network >&2; exit 1", "no network", ""),
        ('echo \'Error response from daemon: plugin "meshd" not found\' >&2; exit 1', 'plugin "meshd" not found', "plugin socket"),
        ("echo Cannot connect to the Docker daemon at unix:///x >&2; exit 1", "cannot connect", "start Docker"),
        ("echo failed to connect to the docker API at unix:///x >&2; exit 1", "failed to connect", "start Docker"),
        ("echo plugin failed >&2; exit 1", "plugin failed", ""),
        ("echo file not found >&2; exit 1", "file not found", ""),
        ("exit 125", "docker exited with status 125", ""),
    ],
)  # fmt: skip
def test_a_refusal_is_told_in_dockers_words_without_its_prefixes(
    path: Path, script: str, what: str, hint: str
) -> None:
    docker_that(path, script)
    done = run("blue")
    assert done.exit_code == 1
    assert done.stderr.startswith(f"error: {what}")
    assert "Error response" not in done.stderr
    assert hint in done.stderr
    assert ("hint:" in done.stderr) == bool(hint)


def test_without_docker_the_command_to_run_is_told(path: Path) -> None:
    done = run("blue")
    assert done.exit_code == 1
    assert "docker is not installed here" in done.stderr
    assert "docker network create --driver meshd" in done.stderr


@pytest.mark.parametrize("nonsense", ["", "null", "[{}]", "[1]", "[]"])
def test_the_same_engine_is_asked_for_the_network_that_it_has(path: Path, programs, nonsense: str) -> None:
    programs.answers["docker --host unix:///x network inspect"] = (0, nonsense, "")
    programs.answers["docker --host unix:///x network create"] = (1, "", "it already exists")
    assert (
        run("blue", "--host", "unix:///x", "--name", "azure").stderr
        == "error: docker network inspect returned nothing\n"
    )
    assert programs.called[1:] == ["docker --host unix:///x network inspect azure"]


def test_a_network_that_is_named_by_its_id_is_known_again_under_dockers_name_for_it(
    path: Path, programs
) -> None:
    programs.answers = {
        "docker network create": (1, "", "it already exists"),
        "docker network inspect azure": (0, json.dumps([THERE | {"Name": "azure", "Driver": "meshd"}]), ""),
    }
    done = run("b1b1", "--name", "azure", "-o", "json")
    assert done.stderr == "note: Docker already has network blue, as azure\n"
    assert json.loads(done.stdout)["network"] == "blue"


def test_docker_reads_none_of_the_input_of_a_shells_loop(path: Path, programs, monkeypatch) -> None:
    inputs = []
    monkeypatch.setattr(
        subprocess,
        "run",
        lambda command, **more: inputs.append(more.get("stdin")) or programs(command, **more),
    )
    assert (run("blue").exit_code, inputs) == (0, [subprocess.DEVNULL])


@pytest.mark.parametrize(
    "words", ["create", "create blue --all", "create a b --name c", "create --all --name c", "rm"]
)
def test_an_unclear_selection_is_refused_before_docker_is_asked(path: Path, programs, words: str) -> None:
    assert (CliRunner().invoke(cli, ["docker", *words.split()]).exit_code, programs.called) == (2, [])
