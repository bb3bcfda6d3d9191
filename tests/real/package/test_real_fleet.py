"""The Ansible playbook under real Ansible, against hosts booted by systemd, and the cloud-init example."""

import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess

import pytest
import yaml

from tests.real.rigs.booted import ROOT, BootedLan, base
from tests.real.rigs.bootedmesh import (
    NETWORK,
    NEXT,
    VERSION,
    ask,
    has_version,
    knows,
    pinged,
    wait_alive,
    wait_for,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

PLAYBOOK, CLOUD_INIT = ROOT / "configs/ansible.yml", ROOT / "configs/cloud-init.yml"


@pytest.fixture(scope="module")
def lan():
    made = BootedLan(4)
    yield made
    made.remove()


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("ansible")


@pytest.fixture(scope="module")
def play(lan, folder):
    """Run the playbook on the first three hosts; return its verbose log and the number of changes per host."""
    lines = ["[meshd]"]
    for host in lan.hosts[:3]:
        ssh = folder / f"ssh-{host.name}"  # stands in for ssh, whose last argument is the remote command
        ssh.write_text(
            f'#!/bin/bash\nexec {shlex.join(host.argv("env", "-i", "PATH=/usr/sbin:/usr/bin", "sh", "-c"))} "${{@: -1}}"\n'
        )
        ssh.chmod(0o755)
        lines.append(f"{host.name} ansible_ssh_executable={ssh} ansible_python_interpreter=/usr/bin/python3")
    (folder / "inventory").write_text("\n".join(lines))
    settings = {
        "ANSIBLE_PIPELINING": "1",
        "ANSIBLE_SSH_TRANSFER_METHOD": "piped",
        "ANSIBLE_HOME": str(folder),
    }

    def run(package, *flags):
        variables = {
            "meshd_package": str(package), "meshd_networks": [[NETWORK]], "ansible_user": "root",
            "meshd_operator_code_file": str(folder / "code"),
        }  # fmt: skip
        done = subprocess.run(
            ["ansible-playbook", "-vvv", "-i", folder / "inventory", "-e", json.dumps(variables), *flags, PLAYBOOK],
            capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL,
            env={**os.environ, **settings, "LC_ALL": "C.UTF-8"},
        )  # fmt: skip
        assert done.returncode == 0, done.stdout[-4000:] + done.stderr
        changes = re.findall(r"(?m)^(host\d) +: ok=\d+ +changed=(\d+)", done.stdout)
        return done.stdout + done.stderr, {host: int(count) for host, count in changes}

    return run


def test_the_playbook_forms_a_cluster_and_adds_a_host_and_logs_no_secret(lan, play, packages, folder):
    log, _ = play(packages[VERSION], "--limit", "host2,host3")
    log += play(packages[VERSION], "--limit", "host1")[0]
    for host in lan.hosts[:3]:
        wait_alive(host, 3)
        wait_for("the network", lambda host=host: knows(host, NETWORK), 30)
        log += host.sh("journalctl --no-pager")
    key = lan.hosts[1].sh("head -1 /etc/meshd/keyring").strip().partition(":")[2]
    code = (folder / "code").read_text().strip()
    assert len(key) > 20 < len(code)
    assert [secret for secret in (key, code, "meshd1.") if secret in log] == []
    assert (folder / "code").stat().st_mode & 0o777 == 0o600


def test_a_second_run_changes_nothing(play, packages):
    assert play(packages[VERSION])[1] == {"host1": 0, "host2": 0, "host3": 0}


def test_a_rolling_upgrade_loses_no_packet(lan, play, packages):
    first, second, *_ = lan.hosts
    if not knows(second, NETWORK):  # this test was selected without the one that forms the cluster
        play(packages[VERSION])
        wait_for("the network", lambda: knows(first, NETWORK) and knows(second, NETWORK), 30)
    with pinged(first, second):
        play(packages[NEXT])
    assert all(has_version(host, host, NEXT) for host in lan.hosts[:3])


def test_the_cloud_init_example_has_a_valid_schema():
    root = base("cloud-init")  # never booted, and without a network here, so it probes no cloud
    shutil.copy(CLOUD_INIT, root / "tmp/user-data")
    validate = ["unshare", "--net", "chroot", root, "cloud-init", "schema", "--config-file", "/tmp/user-data"]
    done = subprocess.run(validate, capture_output=True, text=True, check=False)
    assert (done.returncode, "Valid" in done.stdout) == (0, True), done.stdout + done.stderr


def test_the_files_and_commands_of_the_cloud_init_example_join_a_host(lan, packages):
    first, new = lan.hosts[0], lan.hosts[3]
    new.put(packages[NEXT], "/srv/meshd.deb")
    text = (
        CLOUD_INIT.read_text()
        .replace("REPLACE-WITH-THE-TOKEN", ask(first, "token")["token"])
        .replace("REPLACE-WITH-THE-SHA256", hashlib.sha256(packages[NEXT].read_bytes()).hexdigest())
        .replace("https://files.example.com", "file:///srv")
    )
    config = yaml.safe_load(text)
    for file in config["write_files"]:
        write = 'printf %s "$1" | install -D -m "$2" /dev/stdin "$3"'
        new.run("sh", "-c", write, "sh", file["content"], file["permissions"], file["path"])
    for command in config["runcmd"]:
        new.run(*command)
    wait_alive(first, 4)
    assert new.run("test", "-e", "/run/meshd-join", check=False).returncode == 1
