"""`meshctl cni install --network`, against a fake daemon and with all paths in a temporary folder."""

import json
from pathlib import Path

import pytest

from meshctl.setup import cniconfig

EXAMPLE = Path(__file__).parents[4] / "configs" / "10-meshd.conflist"


@pytest.fixture
def install(meshctl, programs, monkeypatch, tmp_path):
    for name in ("BRIDGE_SYSCTL", "LOADED_MODULE", "MODULES_FILE"):
        monkeypatch.setattr(cniconfig, name, tmp_path / name)
    monkeypatch.setattr("shutil.which", lambda name, **_: name if name == "modprobe" else None)
    folders = ("--dir", str(tmp_path / "bin"), "--conf-dir", str(tmp_path / "net.d"))
    return lambda network: meshctl("cni", "install", "--network", network, *folders)


@pytest.fixture
def networks(daemon):
    daemon.answers["GET /v1/networks/blue"] = (200, {"options": {}})
    daemon.answers["GET /v1/networks/pods"] = (200, {"options": {"kubernetes": "yes"}})


@pytest.fixture
def config(tmp_path):
    return tmp_path / "net.d" / "10-meshd.conflist"


def test_the_example_file_is_what_the_command_writes():
    assert json.loads(EXAMPLE.read_text()) == cniconfig.conflist("blue", Path("/run/meshd/cni.sock"))


def test_it_writes_plugin_and_configuration_for_the_daemon_that_it_asked(install, networks, config, tmp_path):
    done = install("blue")
    assert (done.stdout, done.stderr) == (f"installed {tmp_path}/bin/meshd\ninstalled {config}\n", "")
    assert json.loads(config.read_text()) == cniconfig.conflist("blue", tmp_path / "cni.sock")
    assert not cniconfig.MODULES_FILE.exists()


@pytest.mark.parametrize(("network", "status"), [("typo", 1), ("host", 2), ("../blue", 2)])
def test_a_wrong_network_changes_nothing(install, networks, tmp_path, network, status):
    done = install(network)
    assert (done.exit_code, "nothing was changed" in done.stderr) == (status, True)
    assert not (tmp_path / "bin").exists()
    assert not (tmp_path / "net.d").exists()


def test_without_a_daemon_it_warns_and_writes_the_file(install, config):
    assert "network pods was not checked" in install("pods").stderr
    assert json.loads(config.read_text())["name"] == "pods"


def test_conf_dir_alone_is_refused(meshctl, tmp_path):
    done = meshctl("cni", "install", "--dir", str(tmp_path), "--conf-dir", str(tmp_path))
    assert (done.exit_code, list(tmp_path.iterdir())) == (2, [])


def test_edits_survive_a_second_run_and_a_change_of_network(install, networks, config):
    install("blue")
    edited = json.loads(config.read_text())
    edited["plugins"].append({"type": "tuning"})
    config.write_text(json.dumps(edited))
    install("blue")
    assert json.loads(config.read_text()) == edited
    install("pods")
    assert json.loads(config.read_text())["name"] == "pods"
    assert json.loads(config.with_suffix(".conflist.old").read_text()) == edited


@pytest.mark.parametrize("text", ["", "{", "[]", '{"plugins": [1]}', '{"plugins": [{"type": "meshd"}]}'])
def test_a_malformed_file_is_replaced(install, networks, config, text):
    config.parent.mkdir()
    config.write_text(text)
    assert install("blue").exit_code == 0
    assert json.loads(config.read_text())["name"] == "blue"


def test_it_warns_of_a_file_that_the_runtime_would_prefer(install, networks, config):
    config.parent.mkdir()
    config.with_name("10-flannel.conflist").touch()
    assert "which is 10-flannel.conflist" in install("blue").stderr


def test_it_warns_once_of_a_file_that_the_runtime_stops_using(install, networks, config):
    config.parent.mkdir()
    config.with_name("20-bridge.conflist").touch()
    assert "now join blue instead of using 20-bridge.conflist" in install("blue").stderr
    assert "20-bridge.conflist" not in install("blue").stderr


def test_it_warns_a_kubernetes_node_of_an_ordinary_network(install, networks, monkeypatch):
    monkeypatch.setattr("shutil.which", lambda name: name == "kubelet")
    assert "without --kubernetes" in install("blue").stderr


def test_a_pod_network_gets_br_netfilter_now_and_at_boot(install, networks, programs):
    cniconfig.LOADED_MODULE.touch()
    assert "no loopback plugin" in install("pods").stderr
    assert programs.called[-1] == "modprobe br_netfilter"
    assert "br_netfilter" in cniconfig.MODULES_FILE.read_text().splitlines()


def test_a_complete_node_with_built_in_br_netfilter_needs_nothing(install, networks, programs, tmp_path):
    cniconfig.BRIDGE_SYSCTL.touch()
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "loopback").touch()
    assert install("pods").stderr == ""
    assert "modprobe br_netfilter" not in programs.called
    assert not cniconfig.MODULES_FILE.exists()


def test_a_kernel_without_br_netfilter_is_a_warning(install, networks, programs):
    programs.answers["modprobe"] = (1, "", "not found")
    done = install("pods")
    assert (done.exit_code, "br_netfilter cannot be loaded" in done.stderr) == (0, True)
