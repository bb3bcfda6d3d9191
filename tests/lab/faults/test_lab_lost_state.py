"""A host's state is damaged, moved away or put back to an older one while its containers run: nobody loses his network."""

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshd.plan import names
from tests.lab.labtools import STATE_FILES, Attached, lose_state, pings_between, undisturbed


def flip_a_byte(state: Path) -> None:
    data = bytearray((state / "journal").read_bytes())
    data[len(data) // 2] ^= 1
    (state / "journal").write_bytes(data)


def spoil_the_identity(state: Path) -> None:
    (state / "identity").write_bytes(b"." + (state / "identity").read_bytes()[1:])


def move_away(state: Path) -> None:
    for name in STATE_FILES:
        (state / name).unlink(missing_ok=True)


def put_back(backup: Path, state: Path) -> None:
    owner = state.stat()
    for name in STATE_FILES:
        if (backup / name).exists():
            shutil.copy(backup / name, state / name)
            os.chown(state / name, owner.st_uid, owner.st_gid)


@pytest.fixture
def lab(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Lab]:
    lab = Lab.up(request.param, tmp_path / "lab")
    yield lab
    lab.down()


def attached(lab: Lab, host: Host, network: str, name: str, *flags: str) -> Attached:
    ns = lab.container(name)
    return Attached(
        host, ns, host.json("attach", network, "--netns", f"/run/netns/{ns}", "--name", name, *flags)
    )


@pytest.mark.parametrize("lab", [1], indirect=True)
@pytest.mark.parametrize("harm", [flip_a_byte, spoil_the_identity])
def test_a_host_alone_keeps_networks_endpoints_and_published_ports(
    lab: Lab, harm: Callable[[Path], None]
) -> None:
    (host,) = lab.hosts
    host.json("network", "create", "blue")
    backup = shutil.copytree(host.dir / "state", lab.dir / "backup")
    both = [attached(lab, host, "blue", name) for name in ("web", "db")]
    local = attached(lab, host, "bridge", "local", "--publish", "8080:80")
    before = host.get("endpoints")
    with undisturbed(lab.hosts, *both):
        host.kill()
        harm(host.dir / "state")
        host.start()
        assert host.get("endpoints") == before
        assert "nothing was lost" in " ".join(host.status()["health"])
        host.wait_in_sync()
        host.kill()
        move_away(host.dir / "state")
        put_back(backup, host.dir / "state")  # an operator's, from before all this
        host.start()
        assert host.get("endpoints") == before
        host.wait_in_sync()
    host.json("detach", "bridge", "--endpoint", local.endpoint["id"])


@pytest.mark.parametrize("lab", [2], indirect=True)
def test_an_empty_state_dir_costs_no_packet_and_not_the_rotated_key(lab: Lab) -> None:
    host, peer = lab.hosts
    host.json("network", "create", "blue")
    peer.wait_network("blue")
    pair = [attached(lab, host, "blue", "web"), attached(lab, peer, "blue", "db")]
    host.json("key", "rotate")
    before = host.status()["host"]["id"], host.get("endpoints"), {key["id"] for key in host.get("keys")}
    with undisturbed(lab.hosts, *pair):
        host.kill()
        for file in (host.dir / "state").iterdir():
            file.unlink()
        host.start()
        assert {key["id"] for key in host.get("keys")} == before[2]
        host.wait_alive(2)
        host.wait_in_sync()
    assert (host.status()["host"]["id"], host.get("endpoints")) == before[:2]
    assert "it was empty; nothing was lost" in " ".join(host.status()["health"])


@pytest.mark.parametrize("lab", [2], indirect=True)
def test_without_any_copy_a_host_takes_over_what_its_peers_and_its_kernel_tell_of(lab: Lab) -> None:
    """As on the first start after an upgrade from a version that kept no second copy."""
    host, peer = lab.hosts
    host.json("network", "create", "blue")
    peer.wait_network("blue")
    pair = [attached(lab, host, "blue", "web"), attached(lab, peer, "blue", "db")]
    for each in lab.hosts:
        each.wait_rows(*(one.mac for one in pair))
    gone = attached(lab, host, "blue", "gone")
    with pings_between(*pair):
        host.kill()
        lose_state(host)
        wires.ip("netns", "del", gone.ns)
        host.start()
        wait_for(
            "web is taken over, and gone released", 60,
            lambda: [e["name"] for e in host.get("endpoints", host="host1")] == ["web"]
            and host.get("endpoints", host="host1")[0]["runtime"] == "unknown",
        )  # fmt: skip
        host.wait_in_sync()
    host.json("detach", "blue", "--endpoint", "web")


@pytest.mark.parametrize("lab", [2], indirect=True)
def test_without_any_copy_an_older_state_costs_no_packet_of_what_peers_know_and_the_rest_is_told(
    lab: Lab,
) -> None:
    host, _ = lab.hosts
    host.json("network", "create", "blue")
    web = attached(lab, host, "blue", "web")
    backup = shutil.copytree(host.dir / "state", lab.dir / "backup")
    db, local = attached(lab, host, "blue", "db"), attached(lab, host, "bridge", "local")
    with pings_between(web, db):
        host.kill()
        lose_state(host)
        put_back(backup, host.dir / "state")
        host.start()
        device = names.veth(bytes.fromhex(local.endpoint["id"]))
        wait_for(
            "status names who is cut off", 60, lambda: f"(devices {device})" in str(host.status()["health"])
        )
        host.wait_in_sync()
