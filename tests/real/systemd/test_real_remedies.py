"""The systemctl commands that `meshctl status` prints are executed on booted hosts."""

import json
import re
from collections.abc import Iterator

import pytest

from meshd.config import Settings
from meshd.features.hosts.duplicate_id import identity_reset_commands
from tests.lab import wireguard
from tests.real.rigs.booted import BootedHost, BootedLan, wait_for
from tests.real.rigs.bootedmesh import (
    NETWORK,
    UNIT_S,
    VERSION,
    Container,
    ask,
    form,
    knows,
    start_wireguard_go,
    state_of,
    wait_ready,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def lan(packages) -> Iterator[BootedLan]:
    made = BootedLan(2)
    try:
        form(made, packages[VERSION])
        yield made
    finally:
        made.remove()


def traffic_flows(first: BootedHost, second: BootedHost) -> None:
    wait_for("the network", lambda: knows(second, NETWORK), UNIT_S)
    web = Container(first, "web", "sleep", "1000")
    try:
        second.sh(f"meshctl run {NETWORK} -- ping -c 1 -w 20 {web.address}")
    finally:
        web.end()


def status(host: BootedHost) -> str:
    return host.sh("meshctl status", check=False)


@pytest.mark.remedy("restart-needed")
def test_the_restart_applies_a_setting_that_a_reload_cannot(lan: BootedLan) -> None:
    first, second = lan.hosts
    second.sh("printf '[metrics]\\nlisten = \"127.0.0.1:9947\"\\n' >>/etc/meshd/meshd.toml")
    second.sh("meshctl reload", check=False)
    (line,) = [line for line in status(second).splitlines() if "need a restart" in line]
    second.sh(line.rpartition("run: ")[2])
    wait_ready(second)
    assert "need a restart" not in status(second)
    assert ":9947" in second.sh("ss -ltn")
    traffic_flows(first, second)


@pytest.mark.remedy("tunnel-down")
def test_the_manuals_wireguard_go_carries_an_encrypted_network(lan: BootedLan) -> None:
    if wireguard.in_kernel():
        pytest.skip("needs a kernel without WireGuard")
    first, second = lan.hosts
    advice = "start wireguard-go: see docs/guides/routing.md#wireguard-go"
    assert advice in first.run("meshctl", "network", "create", "safe", "--encrypted", check=False).stderr
    for host in lan.hosts:
        start_wireguard_go(host)
    first.sh("meshctl network create safe --encrypted; ip netns add box")
    made = json.loads(first.sh("meshctl -o json attach safe --netns /run/netns/box"))
    ping = f"meshctl run safe -- ping -c 1 -w 60 {made['ips'][0].partition('/')[0]}"
    wait_for("the network", lambda: knows(second, "safe"), UNIT_S)
    second.sh(ping)
    first.sh("systemctl stop meshd-wireguard")
    wait_for("the alarm", lambda: advice in status(first), 90)
    start_wireguard_go(first)
    wait_for("the alarm to end", lambda: "encrypted networks" not in status(first), 90)
    second.sh(ping)


def test_a_forgotten_host_rejoins_with_a_new_identity(lan: BootedLan) -> None:
    """The alarms about a copied disk and about a forgotten or expelled host print these commands."""
    first, second = lan.hosts
    before = ask(second, "status")
    second.sh("systemctl kill --signal=SIGSTOP meshd")
    wait_for("host2 to fail", lambda: state_of(first, second.name) == "failed", 60)
    first.sh(f"meshctl forget {second.name} --fenced")
    second.sh("systemctl kill --signal=SIGCONT meshd")
    wait_for("host2 to learn it", lambda: "was forgotten" in second.sh("journalctl -u meshd"), 60)
    token = json.loads(first.sh("meshctl -o json token"))["token"]
    second.sh(f"{identity_reset_commands(Settings())}; meshctl join {token}")
    wait_ready(second)
    after = ask(second, "status")
    assert isinstance(before, dict)
    assert isinstance(after, dict)
    assert after["host"]["id"] != before["host"]["id"]
    traffic_flows(first, second)

    def well() -> bool:
        """If host2's former identity refuted that it had left, `status` asks to forget it again."""
        printed = status(first)
        for command in re.findall(r"meshctl forget \S+ --fenced", printed):
            first.sh(command)
        return "all is well" in printed

    wait_for("all to be well", well, 90)
