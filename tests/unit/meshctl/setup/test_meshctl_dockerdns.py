"""meshctl docker dns: what it writes into Docker's daemon.json, and when it leaves the file alone."""

import json
import os

import pytest
from click.testing import CliRunner

from meshctl.client import Client
from meshctl.main import cli
from meshctl.setup import dockerdns

MESHD, ONE, TWO, THREE = "169.254.53.53", "192.0.2.1", "192.0.2.2", "192.0.2.3"


@pytest.fixture
def daemon(monkeypatch):
    """What the daemon answers."""
    said = {"helper": False, "resolvers": [ONE, TWO, THREE], "problem": ""}
    monkeypatch.setattr(Client, "get", lambda *_: said)
    return said


@pytest.fixture
def path(tmp_path, monkeypatch, daemon):
    """The default daemon.json of a host on which no dockerd runs yet."""
    monkeypatch.setattr(dockerdns, "PROC", tmp_path / "proc")
    monkeypatch.setattr(dockerdns, "DAEMON_JSON", tmp_path / "docker/daemon.json")
    process("self", "meshctl")
    (tmp_path / "docker").mkdir()
    return dockerdns.DAEMON_JSON


def process(pid, command, namespace="net:[1]"):
    (dockerdns.PROC / pid / "ns").mkdir(parents=True)
    (dockerdns.PROC / pid / "ns/net").symlink_to(namespace)
    (dockerdns.PROC / pid / "cmdline").write_text("".join(f"{word}\0" for word in command.split()))


def run(*words):
    return CliRunner().invoke(cli, ["docker", "dns", *words])


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", [ONE, TWO, MESHD]),
        ('{"dns": []}', [ONE, TWO, MESHD]),
        (f'{{"dns": ["{TWO}"]}}', [TWO, MESHD]),
        (f'{{"dns": ["{THREE}", "{TWO}", "{ONE}", "{MESHD}"]}}', [THREE, TWO, MESHD, ONE]),
        ("\ufeff{\r\n}\r\n", [ONE, TWO, MESHD]),
    ],
)
def test_the_name_server_follows_the_sites_resolvers_among_the_three_that_docker_uses(path, before, after):
    path.write_text(before)
    assert "systemctl restart docker" in run().stdout
    assert json.loads(path.read_text()) == {"dns": after}
    written = path.stat().st_ino
    assert "nothing was changed" in run().stdout
    assert path.stat().st_ino == written


def test_a_missing_file_and_its_folder_are_created(path):
    path.parent.rmdir()
    assert run().exit_code == 0
    assert path.stat().st_mode & 0o777 == 0o644


def test_other_settings_the_mode_the_owner_and_a_link_are_kept(path, tmp_path):
    real, settings = tmp_path / "real.json", {"labels": ["ort=Köln"], "log-opts": {"max-size": "1m"}}
    real.write_text(json.dumps(settings))
    real.chmod(0o640)
    owner = (7, 8) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
    os.chown(real, *owner)
    path.symlink_to(real)
    assert run().exit_code == 0
    assert json.loads(real.read_bytes()) == settings | {"dns": [ONE, TWO, MESHD]}
    found = real.stat()
    assert (path.is_symlink(), found.st_mode & 0o777, found.st_uid, found.st_gid) == (True, 0o640, *owner)


@pytest.mark.parametrize(
    ("content", "dockerd", "why"),
    [
        ('{"debug": true,}', "", "is not valid JSON"),
        ('{"dns": [], "dns": []}', "", "a key appears twice"),
        ("[]", "", "does not hold a JSON object"),
        (f'{{"dns": "{ONE}"}}', "", "is not a list of addresses"),
        ('{"dns": [7]}', "", "is not a list of addresses"),
        ('{"dns": ["198.51.100.1"]}', "", "whose queries meshd does not redirect"),
        ("{}", f"--dns {ONE}", "dockerd runs with --dns"),
        ("{}", f"--debug --dns={ONE}", "dockerd runs with --dns"),
    ],
)
def test_a_file_or_a_flag_that_is_in_the_way_is_refused(path, content, dockerd, why):
    path.write_text(content)
    process("7", f"/usr/sbin/dockerd {dockerd}")
    done = run()
    assert (done.exit_code, why in done.stderr, path.read_text()) == (1, True, content)
    assert [*path.parent.iterdir()] == [path]


def test_a_host_without_a_reachable_resolver_is_refused(path, daemon):
    daemon["resolvers"] = []
    assert "has no resolver that containers can reach" in run().stderr
    assert not path.exists()


def test_the_file_is_that_of_this_hosts_dockerd_unless_another_is_named(path, tmp_path):
    process("7", f"dockerd --dns-search example --config-file {tmp_path}/own.json")
    process("8", f"dockerd --dns {ONE}", namespace="net:[2]")
    assert run().exit_code == run("--file", str(tmp_path / "named.json")).exit_code == 0
    assert sorted(each.name for each in tmp_path.rglob("*.json")) == ["named.json", "own.json"]
