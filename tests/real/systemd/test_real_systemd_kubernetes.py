"""The NetworkPolicy watcher's units from the Debian package, on a host booted by systemd, with a fake API server."""

import re
from pathlib import Path

import pytest

from tests.real.rigs.booted import BootedLan, wait_for
from tests.real.rigs.bootedmesh import VERSION, install, wait_ready
from tests.support import kubeapi

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

UNIT = "meshd-kubernetes.service"
TOKEN = "/etc/meshd-kubernetes/token"
SETUP = "meshctl kubernetes setup --server https://127.0.0.1:6443 /root/secret.json"
SERVE = "systemd-run --unit=api python3 /root/kubeapi.py /root 6443"
RETRY_S = 90


@pytest.fixture
def host():
    lan = BootedLan(1, ["python3-venv"])
    try:
        yield lan.hosts[0]
    finally:
        lan.remove()


@pytest.mark.remedy("networkpolicy-stale")
def test_the_watcher_runs_as_its_own_user_from_the_setup_until_the_teardown(host, packages, tmp_path):
    def current():
        get = "import meshctl.client as c; print(c.Client('/run/meshd/api.sock').get('kubernetes', 'policy'))"
        state = host.sh(f'PYTHONPATH=/usr/lib/meshd python3 -c "{get}"')
        return "'connected': True" in state and "'problem': ''" in state

    def status():
        return " ".join(host.run("meshctl", "status", check=False).stdout.split())

    def pid():
        return host.sh(f"systemctl show --value -p MainPID {UNIT}").strip()

    kubeapi.write_files(tmp_path / "api", "first")
    for file in (Path(kubeapi.__file__), *(tmp_path / "api").iterdir()):
        host.put(file, f"/root/{file.name}")
    host.write("/root/secret.json", kubeapi.secret(tmp_path / "api"))
    host.sh(SERVE)
    install(host, packages[VERSION])
    host.run("meshctl", "init")
    wait_ready(host)
    host.run("meshctl", "network", "create", "pods", "--kubernetes")
    assert pid() == "0"

    assert "NetworkPolicies are enforced" in host.sh(SETUP)
    assert host.sh(f"stat -c %U /proc/{pid()}") == "meshd-kubernetes\n"
    assert "Permission denied" in host.run("runuser", "-u", "meshd", "cat", TOKEN, check=False).stderr

    before = pid()
    host.write("/root/token", "second")
    wait_for("the old token to be refused", lambda: "answered 401" in status(), RETRY_S)
    host.sh(f"umask 027; echo second >{TOKEN}.new; mv {TOKEN}.new {TOKEN}")
    wait_for("the new token to be used", current, RETRY_S)
    assert pid() == before

    for fault in (f"systemctl kill -s KILL {UNIT}", "systemctl restart meshd"):
        before = pid()
        host.sh(fault)
        wait_for(
            f"a new watcher after {fault}", lambda old=before: pid() not in ("0", old) and current(), RETRY_S
        )
    host.sh("systemctl stop meshd-kubernetes.socket")
    wait_for("the alarm", lambda: "the watcher is not running" in status(), RETRY_S)
    host.sh(re.search(r"systemctl restart( meshd-kubernetes[.a-z]*)+", status())[0])
    wait_for("the remedy to work", current, RETRY_S)
    host.power_off()
    host.boot()
    host.sh(SERVE)
    wait_ready(host)
    wait_for("the rules after a boot", current, RETRY_S)

    host.run("meshctl", "kubernetes", "teardown")
    host.sh("systemctl restart meshd; test ! -e /etc/meshd-kubernetes -a ! -e /run/meshd/kubernetes.sock")
    assert pid() == "0"
    host.write("/root/token", "first")
    host.sh(f"{SETUP}; apt-get purge -y meshd")
    assert host.sh("grep meshd /etc/passwd /etc/group; ls -d /etc/meshd*; pgrep -a meshd", check=False) == ""
