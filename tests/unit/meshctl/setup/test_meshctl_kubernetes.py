"""`meshctl kubernetes`, against a fake daemon and a fake API server."""

import json
import os
import ssl
import stat
import subprocess
import sys
import threading
from types import SimpleNamespace

import httpx
import pytest
import trio
import yaml

from meshctl.setup import kubernetes
from meshd.runtimes.kubewatch import api
from tests.support import kubeapi

ROUTE = "/v1/kubernetes/policy"
STATE = {"enforcing": True, "connected": True, "age_s": 0.0, "problem": "", "pods": 3, "isolated": 2}


@pytest.fixture
def url(tmp_path):
    kubeapi.write_files(tmp_path / "api", "the-token")
    with kubeapi.server(tmp_path / "api") as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"https://127.0.0.1:{server.server_address[1]}"
        server.shutdown()
        thread.join()


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(kubernetes, "FOLDER", tmp_path / "credentials")
    monkeypatch.setattr("grp.getgrnam", lambda _: SimpleNamespace(gr_gid=os.getegid()))
    return tmp_path / "credentials"


@pytest.fixture
def setup(meshctl, daemon, programs, booted, url, tmp_path):
    booted.mkdir()
    for method in ("GET", "PUT", "DELETE"):
        daemon.answers[f"{method} {ROUTE}"] = (200, STATE)
    valid = kubeapi.secret(tmp_path / "api")
    return lambda secret=valid, server=url: meshctl(
        "kubernetes", "setup", "--server", server, "-", input=secret
    )


def test_the_manifest_is_the_same_in_yaml_and_json(meshctl):
    listed = json.loads(meshctl("kubernetes", "manifest", "--json").stdout)["items"]
    assert list(yaml.safe_load_all(meshctl("kubernetes", "manifest").stdout)) == listed


def test_setup_and_the_watcher_accept_a_ca_without_key_usage(setup, folder, url, monkeypatch):
    def as_in_python_313(create=ssl.create_default_context, **options):
        context = create(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    async def status():
        async with httpx.AsyncClient(transport=api.create_https_transport(folder / "ca.crt")) as client:
            return (await client.get(url, headers={"Authorization": "Bearer the-token"})).status_code

    monkeypatch.setattr(ssl, "create_default_context", as_in_python_313)
    assert setup().exit_code == 0
    assert trio.run(status) == 200


def test_setup_keeps_the_token_from_the_daemon_and_teardown_undoes_it(setup, meshctl, daemon, folder, url):
    assert setup().stdout == "NetworkPolicies are enforced on this node: 2 of 3 pods are isolated\n"
    assert [(folder / name).read_text() for name in ("server", "token")] == [f"{url}\n", "the-token\n"]
    assert not any(path.stat().st_mode & stat.S_IRWXO for path in (folder, *folder.iterdir()))
    assert f"PUT {ROUTE}" in daemon.asked()
    assert "the-token" not in str([vars(request) for request in daemon.requests])
    for _ in range(2):
        assert meshctl("kubernetes", "teardown").exit_code == 0
    assert (daemon.asked()[-1], folder.exists()) == (f"DELETE {ROUTE}", False)


@pytest.mark.parametrize(
    "secret", ["", "the-token", "[]", '{"data": {}}', '{"data": {"token": "YQ==", "ca.crt": ""}}', b"\xff"]
)
def test_input_that_is_no_token_secret_is_refused_and_not_quoted(setup, folder, secret):
    done = setup(secret)
    assert (done.exit_code, folder.exists()) == (1, False)
    assert "is not a Secret" in done.stderr
    assert "the-token" not in done.stderr


@pytest.mark.parametrize("server", ["http://127.0.0.1:1", "127.0.0.1:1", "https://", "https://127.0.0.1:x"])
def test_the_server_must_be_an_https_url(setup, server):
    assert setup(server=server).exit_code == 2


def test_credentials_that_do_not_work_leave_the_former_ones_in_place(setup, folder, daemon, tmp_path):
    setup()
    before = {path: path.read_bytes() for path in folder.iterdir()}
    kubeapi.write_files(tmp_path / "other", "the-token")
    assert "certificate verify failed" in setup(kubeapi.secret(tmp_path / "other")).stderr
    (tmp_path / "api" / "token").write_text("newer")
    assert "answered 401" in setup().stderr
    assert {path: path.read_bytes() for path in folder.iterdir()} == before
    assert daemon.asked().count(f"PUT {ROUTE}") == 1


@pytest.mark.long
def test_the_real_command_speaks_tls_although_it_starts_without_ssl(daemon, url, tmp_path):
    daemon.answers[f"GET {ROUTE}"] = (200, STATE)
    secret = kubeapi.secret(tmp_path / "api")
    (tmp_path / "api" / "token").write_text("newer")  # so that the command changes nothing
    argv = [
        sys.executable,
        "-m",
        "meshctl",
        f"--socket={daemon.path}",
        "kubernetes",
        "setup",
        "--server",
        url,
        "-",
    ]
    done = subprocess.run(argv, input=secret, capture_output=True, text=True, check=False)
    assert "answered 401" in done.stderr


def test_enforcement_stays_off_if_nothing_can_start_the_watcher(setup, booted, daemon):
    booted.rmdir()
    assert "nothing listens on" in setup().stderr
    assert f"PUT {ROUTE}" not in daemon.asked()


def test_setup_fails_if_no_rules_arrive(setup, daemon, monkeypatch):
    monkeypatch.setattr(kubernetes, "FIRST_RULES_S", 0)
    daemon.answers[f"GET {ROUTE}"] = (200, {**STATE, "age_s": None, "problem": "watch is forbidden"})
    done = setup()
    assert (done.exit_code, "watch is forbidden" in done.stderr, "teardown" in done.stderr) == (1, True, True)
