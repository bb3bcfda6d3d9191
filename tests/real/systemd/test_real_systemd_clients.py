"""A laptop's host under real systemd: the helper's unit, a reboot, an upgrade and a step back."""

from pathlib import Path

import pytest

from tests.real.rigs.booted import BootedHost, BootedLan, wait_for
from tests.real.rigs.bootedmesh import (
    NETWORK,
    NEXT,
    UNIT_S,
    VERSION,
    Container,
    ask,
    form,
    install,
    released_deb,
    wait_ready,
)
from tests.support import releases
from tests.support.laptop import laptop_on
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

HELPER = "meshd-clients.service"


def helper_pid(host: BootedHost) -> int:
    return int(host.sh(f"systemctl show --value --property=MainPID {HELPER}"))


def test_a_client_survives_a_reboot_an_upgrade_and_a_rollback(
    tmp_path: Path, packages: dict[str, Path]
) -> None:
    old = released_deb(releases.PREVIOUS)
    lan = BootedLan(2, ["wireguard-go"])
    try:
        form(lan, packages[VERSION])
        host, other = lan.hosts
        db = Container(other, "db", "sleep", "infinity")
        address = db.address
        assert helper_pid(host) == 0, "an unused feature runs nothing"
        with laptop_on(lan.id, tmp_path) as laptop:
            laptop.up(host.run("meshctl", "client", "add", NETWORK, "laptop").stdout)
            laptop.reaches(address)
            assert laptop.resolves("db") == {address}
            assert "not tried" not in host.sh("meshctl trace laptop db")
            assert "█" in host.sh(f"LANG=C.UTF-8 meshctl client add {NETWORK} phone --qr --port 443")
            other.run("meshctl", "client", "rm", NETWORK, "phone")

            host.pull_the_plug()
            host.clear_network()
            host.boot()
            laptop.reaches(address)
            assert laptop.resolves("db") == {address}
            assert [each["name"] for each in ask(other, "client", "ls")] == ["laptop"]

            before = helper_pid(host)
            install(host, packages[NEXT])
            wait_ready(host)
            assert [each["state"] for each in ask(host, "client", "ls")] == ["ready"]
            host.run("meshctl", "client", "add", NETWORK, "phone")  # the old helper serves the new daemon
            other.run("meshctl", "client", "rm", NETWORK, "phone")
            assert helper_pid(host) == before
            assert "from a backup" not in host.sh("meshctl status", check=False)

            install(host, old)
            wait_ready(host)
            laptop.reaches(address)
            assert [each["state"] for each in ask(host, "client", "ls")] == ["ready"]
            assert helper_pid(host) == before
            install(host, packages[VERSION])
            laptop.reaches(address)

            host.sh("systemctl stop meshd-clients.socket")
            advice = "run: systemctl restart meshd-clients.socket"
            wait_for("the alarm", lambda: advice in host.sh("meshctl status", check=False), 60)
            host.sh(advice.removeprefix("run: "))
            laptop.reaches(address)

            other.run("meshctl", "client", "rm", NETWORK, "laptop")
            with promise("a client that was cut off reaches no container"):
                assert not laptop.pings(address)
            wait_for("the helper to exit", lambda: helper_pid(host) == 0, UNIT_S)
            assert host.sh("systemctl list-units --failed --no-legend 'meshd*'") == ""
        db.end()
    finally:
        lan.remove()
