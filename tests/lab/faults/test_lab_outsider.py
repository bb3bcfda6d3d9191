"""Whoever is on the hosts' LAN without a key can neither speak in a host's name nor keep hosts from speaking."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, Host, wait_for
from tests.lab import outsider
from tests.support.safety import promise

pytestmark = pytest.mark.long

SCRIPT = Path(outsider.__file__)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    lab = Lab.up(3, tmp_path_factory.mktemp("outsider") / "lab")
    yield lab
    lab.down()


def outside(lab: Lab, **what: Any) -> Any:
    """Have somebody on the LAN do something."""
    done = subprocess.run(
        ["ip", "netns", "exec", lab.lan, sys.executable, str(SCRIPT)],
        input=json.dumps(what), capture_output=True, text=True, check=True, timeout=100,
    )  # fmt: skip
    return json.loads(done.stdout)


def refused(host: Host, *reasons: str) -> int:
    """How many datagrams a host has refused for these reasons."""
    text = host.meshctl("metrics").stdout
    found = re.findall(r'meshd_refused_total\{reason="([^"]+)"\} ([0-9.e+]+)', text)
    return int(sum(float(count) for reason, count in found if not reasons or reason in reasons))


def redirected(lab: Lab, frame: str, number: int) -> str:
    """Address a recorded frame to another host."""
    raw = bytearray.fromhex(frame)
    mac = lab.hosts[number - 1].run("cat", "/sys/class/net/eth0/address").stdout.strip()
    raw[0:6] = bytes.fromhex(mac.replace(":", ""))
    raw[30:34] = bytes((192, 0, 2, number))
    raw[24:26] = b"\0\0"
    words = [int.from_bytes(raw[at : at + 2], "big") for at in range(14, 34, 2)]
    total = sum(words)
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    raw[24:26] = (0xFFFF ^ total).to_bytes(2, "big")
    return raw.hex()


def agree(lab: Lab) -> bool:
    said = [host.status() for host in lab.hosts]
    alive = all(each["cluster"]["alive"] == len(lab.hosts) for each in said)
    return alive and len({each["digest"] for each in said}) == 1


def troubles(lab: Lab) -> list[Any]:
    """What hosts said against each other, or of their own identity."""
    kinds = {"member-suspect", "member-failed", "conflict", "session-renewed"}
    return [event for host in lab.hosts for event in host.events() if event["kind"] in kinds]


def test_what_was_recorded_is_refused_by_the_same_host_by_another_and_after_a_restart(lab: Lab) -> None:
    first, second, _ = lab.hosts
    for number in range(5):  # news among it, not only probes
        second.json("network", "create", f"n{number}")
    frames = outside(lab, record=3)
    to_first = [frame for frame in frames if bytes.fromhex(frame)[30:34] == bytes((192, 0, 2, 1))]
    assert to_first, "nothing was recorded"
    for number in range(5):
        second.json("network", "rm", f"n{number}")
    wait_for("they agree", SETTLE_S, lambda: agree(lab))
    before, digest = refused(first, "replayed"), first.status()["digest"]
    outside(lab, send=[[1, frame] for frame in to_first])
    wait_for("it has noticed", SETTLE_S, lambda: refused(first, "replayed") > before)
    outside(lab, send=[[2, redirected(lab, frame, 2)] for frame in to_first])
    first.stop()
    first.start()
    wait_for("they agree", SETTLE_S, lambda: agree(lab))
    outside(lab, send=[[1, frame] for frame in to_first])
    wait_for("they still agree", SETTLE_S, lambda: agree(lab))
    with promise("a replayed datagram changes nothing"):
        assert {each["name"] for host in lab.hosts for each in host.get("networks")}.isdisjoint(
            {f"n{n}" for n in range(5)}
        )
    assert troubles(lab) == [], digest


def test_junk_costs_nobody_anything(lab: Lab) -> None:
    first = lab.hosts[0]
    before = refused(first)
    assert outside(lab, junk=first.address) > 2000
    wait_for("it has noticed", SETTLE_S, lambda: refused(first) > before)
    first.json("network", "create", "after")
    wait_for(
        "all know",
        SETTLE_S,
        lambda: all("after" in {n["name"] for n in host.get("networks")} for host in lab.hosts),
    )
    assert agree(lab)
    assert troubles(lab) == []


def test_silent_and_trickling_streams_are_ended_and_members_get_through(lab: Lab) -> None:
    first, second, _ = lab.hosts
    said = outside(lab, streams=first.address)
    assert said["left"] == 0, "the host keeps them open"
    labels = [
        flag for n in range(40) for flag in ("--label", f"l{n}={'x' * 60}")
    ]  # too large for a datagram: it goes by stream
    second.json("network", "create", "large", *labels)
    first.wait_network("large")
    assert troubles(lab) == []
