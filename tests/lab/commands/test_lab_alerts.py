"""Each alert of configs/prometheus-alerts.yml fires for the fault that it is for, and none while all is well. promtool judges, by metrics
that real daemons gave during the fault."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, Host, wait_for
from tests.lab.labtools import Attach, NewNetwork
from tests.support.alerts import ALERTS, firing, page


def without_lag(metrics: str) -> str:
    """Cap the loop's lag at the alert's threshold, which a busy machine exceeds for good reason."""
    return re.sub(
        r"(?m)(?<=^meshd_loop_lag_worst_seconds )\S+", lambda lag: str(min(float(lag[0]), 1.0)), metrics
    )


@pytest.mark.long
def test_promtool_accepts_the_rules_and_nothing_fires_while_all_is_well(lab2: Lab, tmp_path: Path) -> None:
    subprocess.run(["promtool", "check", "rules", str(ALERTS)], check=True, capture_output=True)
    assert firing(without_lag(page(lab2.hosts[0])), tmp_path) == set()


@pytest.mark.long
def test_a_daemon_that_is_away_fires_for_itself_and_on_the_others(lab2: Lab, tmp_path: Path) -> None:
    first, second = lab2.hosts
    second.kill()
    wait_for("it is noticed", 60, lambda: 'host="host2"' in page(first))
    assert second.meshctl("metrics").returncode == 3
    assert firing("", tmp_path, up=False) == {"MeshdDown"}
    assert "MeshdHostFailed" in firing(page(first), tmp_path)
    second.start()
    second.wait_alive(2)


@pytest.mark.long
def test_a_device_that_somebody_else_has_put_in_place_of_ours_fires(
    lab2: Lab, new_network: NewNetwork, attach: Attach, tmp_path: Path
) -> None:
    first = lab2.hosts[0]
    device = f"mv{attach(first, new_network()).devices}"
    os.kill(first.pid, signal.SIGSTOP)  # or it may put its own back in between
    try:
        first.run("ip", "link", "delete", device)
        assert first.run("ip", "link", "add", device, "type", "bridge").returncode == 0
    finally:
        os.kill(first.pid, signal.SIGCONT)
    try:
        wait_for("it is missed", SETTLE_S, lambda: not first.status()["kernel"]["in_sync"])
        assert "MeshdKernelDiffers" in firing(page(first), tmp_path)
    finally:
        first.run("ip", "link", "delete", device)


@pytest.mark.long
def test_a_service_without_backends_fires(
    lab2: Lab, new_network: NewNetwork, attach: Attach, tmp_path: Path
) -> None:
    first, network = lab2.hosts[0], new_network()
    first.json("service", "create", network, "web", "--port", "80")
    try:
        wait_for("it is counted", SETTLE_S, lambda: 'service="web",state="ready"} 0' in page(first))
        assert "MeshdServiceDown" in firing(page(first), tmp_path)
        wait_for("it is down", SETTLE_S, lambda: first.status()["services_down"] == [f"{network}/web"])
        attach(first, network, "--name", "web")
        wait_for("it has a backend", SETTLE_S, lambda: 'service="web",state="ready"} 1' in page(first))
        assert "MeshdServiceDown" not in firing(page(first), tmp_path)
        assert first.status()["services_down"] == []
    finally:
        first.json("service", "rm", "web")


@pytest.mark.long
@pytest.mark.parametrize(("findings", "others"), [(1, set()), (2, {"MeshdHealth"})])
def test_a_crash_fires_only_its_own_alert_but_hides_no_other_problem(findings, others, tmp_path) -> None:
    crash = 'meshd_container_crashed{host="a",container="db",state="exited",reason="exit code 1"} 1'
    assert firing(f"{crash}\nmeshd_health_findings {findings}", tmp_path) == {
        "MeshdContainerCrashed",
        *others,
    }


@pytest.mark.long
@pytest.mark.parametrize(
    ("crashed", "findings", "others"),
    [
        (False, 2, set()),
        (False, 3, {"MeshdHealth"}),
        (True, 3, {"MeshdContainerCrashed"}),
        (True, 4, {"MeshdContainerCrashed", "MeshdHealth"}),
    ],
)
def test_a_host_whose_docker_is_down_counts_as_one_finding(crashed, findings, others, tmp_path) -> None:
    series = 'meshd_container_crashed{{host="{}",container="{}",state="exited",reason="{}"}} 1'
    lines = [series.format(host, name, "Docker is not running") for host in "ab" for name in ("db", "web")]
    if crashed:
        lines.append(series.format("a", "job", "exit code 1"))
    metrics = "\n".join([*lines, f"meshd_health_findings {findings}"])
    assert firing(metrics, tmp_path) == {"MeshdDockerDown", *others}
    assert "MeshdDockerDown" not in firing(metrics, tmp_path, minutes=1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("state", "quiet_minutes", "alert"),
    [
        ("unhealthy", 4, "MeshdContainerUnhealthy"),
        ("failing", 4, "MeshdContainerUnhealthy"),
        ("paused", 9, "MeshdContainerPaused"),
    ],
)
def test_an_unhealthy_or_paused_container_fires_only_if_it_stays_so(
    state, quiet_minutes, alert, tmp_path
) -> None:
    metrics = f'meshd_container_unhealthy{{host="a",container="db",state="{state}"}} 1'
    assert firing(metrics, tmp_path, minutes=quiet_minutes) == set()
    assert firing(metrics, tmp_path) == {alert}


@pytest.mark.long
def test_an_open_key_fires(lab2: Lab, tmp_path: Path) -> None:
    first = lab2.hosts[0]
    (first.dir / "state" / "keyring").chmod(0o644)
    try:
        wait_for("it is told of", SETTLE_S, lambda: 'kind="exposed-secrets"' in page(first))
        assert firing(without_lag(page(first)), tmp_path) == {"MeshdHealth"}
    finally:
        (first.dir / "state" / "keyring").chmod(0o600)


@pytest.mark.long
def test_a_daemon_without_processor_time_fires(lab2: Lab, tmp_path: Path) -> None:
    first = lab2.hosts[0]
    os.kill(first.pid, signal.SIGSTOP)
    try:
        with pytest.raises(subprocess.TimeoutExpired):
            first.run("sleep", "3", timeout=2.5)
    finally:
        os.kill(first.pid, signal.SIGCONT)
    wait_for("it notices", SETTLE_S, lambda: first.status()["loop"]["lag_worst_ms"] > 1000)
    assert "MeshdLate" in firing(page(first), tmp_path)


@pytest.mark.long
def test_hosts_that_cannot_compare_fire(lab2: Lab, tmp_path: Path) -> None:
    first, second = lab2.hosts
    drop = "add table inet cut; add chain inet cut in { type filter hook input priority -300; }; add rule inet cut in tcp dport 7947 drop"
    for host in lab2.hosts:
        host.run("nft", drop)
    labels = [flag for n in range(40) for flag in ("--label", f"l{n}={'x' * 60}")]  # too large for a datagram
    try:
        second.json("network", "create", "large", *labels)
        wait_for("they differ for a while", 60, lambda: _disagrees(second) > 5)
        found = firing(page(second), tmp_path, growing="meshd_disagreement_seconds")
        assert "MeshdHostsDisagree" in found
    finally:
        for host in lab2.hosts:
            host.run("nft", "delete table inet cut")
    first.wait_network("large")
    second.json("network", "rm", "large")


def _disagrees(host: Host) -> float:
    found = re.search(r"^meshd_disagreement_seconds (\S+)", page(host), re.M)
    return float(found[1]) if found else 0.0
