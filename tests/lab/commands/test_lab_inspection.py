"""What doctor, report, capture and top say of real hosts."""

import base64
import os
import re
import signal
import subprocess
import tarfile
from pathlib import Path

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, wait_for
from tests.lab.labtools import Attach, NewNetwork


@pytest.mark.long
def test_doctor_names_what_fails_here_and_elsewhere(lab3: Lab) -> None:
    first, second, third = lab3.hosts
    assert {each["state"] for each in first.json("doctor")} <= {"ok", "absent", "warn"}
    third.kill()
    wait_for("it is noticed", 60, lambda: first.status()["cluster"]["failed"] == 1)
    found = {each["check"]: each for each in first.json("doctor")}
    assert found["hosts"]["state"] == "warn"
    assert found["hosts"]["detail"] == "2 alive; failed: host3"
    (said,) = first.get("doctor", host="host3")
    assert (said["host"], said["check"], said["state"]) == ("host3", "daemon", "fail")
    assert first.meshctl("doctor", "--host", "host3").returncode == 1
    assert {each["host"] for each in first.get("doctor", all="1")} == {"host1", "host2"}
    third.start()
    third.wait_alive(3)
    (second.dir / "state" / "keyring").chmod(0o644)
    wait_for(
        "an open key is told of", SETTLE_S,
        lambda: any(each["check"] == "keys" and each["state"] == "warn" and each["remedy"].startswith("chmod 600") for each in first.get("doctor", host="host2")),
    )  # fmt: skip
    (second.dir / "state" / "keyring").chmod(0o600)


def test_a_report_has_all_hosts_and_no_key(lab3: Lab, tmp_path: Path) -> None:
    first = lab3.hosts[0]
    secrets = set()
    for host in lab3.hosts:
        for line in (host.dir / "state" / "keyring").read_text().split():
            key = base64.b64decode(line.partition(":")[2])
            secrets |= {key, key.hex().encode(), base64.b64encode(key), base64.urlsafe_b64encode(key)}
        identity = (host.dir / "state" / "identity").read_text()
        for value in re.findall(r'"(?:secret|key)": "([0-9a-f]{64})"', identity):
            secrets |= {value.encode(), bytes.fromhex(value), base64.b64encode(bytes.fromhex(value))}
    assert len(secrets) > 12
    file = tmp_path / "report.tgz"
    said = first.json("report", "--all", str(file))
    assert said["hosts"] == ["host1", "host2", "host3"]
    with tarfile.open(file) as archive:
        contents = {name: archive.extractfile(name).read() for name in archive.getnames()}  # type: ignore[union-attr]
    for host in said["hosts"]:
        assert b'"in_sync"' in contents[f"meshd-report/{host}/status.json"]
        assert b"table inet meshd" in contents[f"meshd-report/{host}/firewall.txt"]
    assert [name for name, text in contents.items() if any(secret in text for secret in secrets)] == []


@pytest.mark.long
def test_packets_of_an_endpoint_are_captured_and_counted(
    lab3: Lab, new_network: NewNetwork, attach: Attach, tmp_path: Path
) -> None:
    first, second, _ = lab3.hosts
    name = new_network()
    here, there = attach(first, name), attach(second, name)
    file = tmp_path / "packets"
    watching = subprocess.Popen(
        first.argv("meshctl", "capture", here.name, "-w", str(file), "icmp"),
        env=first.environment(), stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True,
    )  # fmt: skip
    try:
        wait_for("it listens", SETTLE_S, lambda: file.exists() and file.stat().st_size > 0)
        subprocess.run(
            ["ip", "netns", "exec", there.ns, "ping", "-c", "10", "-i", "0.2", here.v4],
            check=True,
            capture_output=True,
        )
        rates = first.json("top", "--times", "1", "--every", "1s")["endpoints"]
    finally:
        os.killpg(watching.pid, signal.SIGINT)
        watching.wait()
    assert here.name in {each["name"] for each in rates}
    shown = subprocess.run(
        ["tcpdump", "-n", "-r", str(file)], capture_output=True, text=True, check=True
    ).stdout
    assert shown.count("ICMP echo reply") == 10
