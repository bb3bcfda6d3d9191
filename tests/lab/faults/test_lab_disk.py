"""The disk under state_dir fills up, or breaks, while the daemon runs: what exists goes on, what would need the disk is
refused by name, and all is well again when it is."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from meshctl.lab import daemon
from meshctl.lab.cluster import Lab
from meshctl.lab.files import ROOT
from meshctl.lab.host import Host, wait_for
from tests.lab.labtools import Attached, pings_between, undisturbed
from tests.support.advice import NOTICED_S, ends

pytestmark = pytest.mark.long

DISK_MIB = 8
MORE_THAN_A_BLOCK = 36  # endpoints, whose ends take 130 bytes each
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


@pytest.fixture
def small(lab2: Lab, tmp_path: Path) -> Iterator[Host]:
    """The second host, its state on a small ext4 of its own."""
    host = lab2.hosts[1]
    disk, place = tmp_path / "disk", ROOT / f"disk-{lab2.id}"
    state = host.dir / "state"
    host.stop()
    with disk.open("wb") as file:
        file.truncate(DISK_MIB * 1024 * 1024)
    run("mkfs.ext4", "-q", "-m", "0", disk)
    place.mkdir()
    mounted = subprocess.run(
        ["mount", "-o", "loop", disk, place], capture_output=True, text=True, check=False
    )
    if mounted.returncode:
        place.rmdir()
        host.start()
        pytest.skip(f"this machine has no loop devices: {mounted.stderr.strip()}")
    device = subprocess.run(
        ["findmnt", "-no", "SOURCE", place], capture_output=True, text=True, check=True
    ).stdout
    run(*host.typed("mount", device.strip(), place))  # the host's mounts are its own
    try:
        shutil.copytree(state, place / "state")
        daemon.chown_to_daemon(place)
        host.configure(host={"state_dir": str(place / "state")})
        host.start()
        yield host
        to_its_own_disk(lab2, host)
        host.wait_in_sync()
    finally:
        run(*host.typed("umount", place))
        run("umount", place)
        place.rmdir()


def to_its_own_disk(lab: Lab, host: Host) -> None:
    """Move the state to where it was before, as an operator replaces a disk."""
    state = host.dir / "state"
    host.stop()
    if str(state_of(host)) in (host.dir / "etc" / "meshd.toml").read_text():
        shutil.rmtree(state)
        shutil.move(shutil.copytree(state_of(host), state.with_name("moving")), state)
    daemon.chown_to_daemon(state)
    host.configure(host={"state_dir": str(state)})
    host.start()


def run(*command: object) -> None:
    subprocess.run([str(word) for word in command], check=True, capture_output=True)


def state_of(host: Host) -> Path:
    return ROOT / f"disk-{host.lab.id}" / "state"  # type: ignore[attr-defined]


def ids(host: Host, network: str) -> set[str]:
    return {e["id"] for e in host.get("endpoints", network=network)}


def refused(host: Host, network: str, path: str, why: str) -> None:
    done = host.meshctl("attach", network, "--netns", path)
    assert done.returncode == 1
    assert done.stderr.startswith(
        f"error: the state could not be written to disk: {why}; nothing was changed\n"
    )
    assert f"file system of {state_of(host)}" in done.stderr


def test_a_disk_that_fills_up_takes_releases_and_no_new_endpoint_and_loses_nothing(
    lab2: Lab, small: Host, overlay: str, pair_of_endpoints: list[Attached]
) -> None:
    first = lab2.hosts[0]
    late = f"/run/netns/{lab2.container('late')}"
    going = small.json("attach", overlay, "--netns", f"/run/netns/{lab2.container('going')}")
    with pings_between(*pair_of_endpoints):
        ballast = state_of(small).parent / "ballast"
        with ballast.open("wb", buffering=0) as file, suppress(OSError):
            for _ in range(DISK_MIB * 1024):
                file.write(bytes(1024))
        fill_the_last_block(small, overlay, late)
        refused(small, overlay, late, "No space left on device")
        wait_for(
            "status says so",
            NOTICED_S,
            lambda: any("No space left" in line for line in small.status()["health"]),
        )
        first.json("network", "create", "made-meanwhile")
        small.wait_network("made-meanwhile")
        assert small.json("detach", overlay, "--endpoint", going["id"])["removed"] is True
        wait_for("host1 sees it go", 25, lambda: going["id"] not in ids(first, overlay))
        small.kill()  # what was released on a full disk stays so
        small.start()
        for host in lab2.hosts:
            host.wait_alive(2)
        assert going["id"] not in ids(small, overlay)
        refused(small, overlay, late, "No space left on device")

        ballast.unlink()
        ends(small)
        small.json("attach", overlay, "--netns", late)
        small.json("detach", overlay, "--netns", late)
        first.json("network", "rm", "made-meanwhile")
        wait_for("all agree", 25, lambda: len({host.status()["digest"] for host in lab2.hosts}) == 1)


def test_a_host_whose_disk_is_full_to_the_last_block_comes_back_after_a_reboot(
    lab2: Lab, small: Host, overlay: str
) -> None:
    """What an earlier boot left is then to be released, and there is no room to write that down."""
    went = lab2.container("went")
    for number in range(MORE_THAN_A_BLOCK):
        small.json("attach", overlay, "--netns", f"/run/netns/{went}", "--ifname", f"eth{number}")
    small.kill()
    run("ip", "netns", "del", went)
    (state_of(small) / "reserve").unlink()
    ballast = state_of(small).parent / "ballast"
    with ballast.open("wb", buffering=0) as file, suppress(OSError):
        for _ in range(DISK_MIB * 1024):
            file.write(bytes(1024))
    other = ROOT / f"boot-{lab2.id}"
    other.write_text("99999999-8888-7777-6666-555555555555\n")
    other.chmod(0o644)
    lab2.mounts[other] = BOOT_ID
    try:
        small.start()
        small.wait_alive(2)
        wait_for(
            "status says so",
            NOTICED_S,
            lambda: any("No space left" in line for line in small.status()["health"]),
        )
        ballast.unlink()
        small.stop()
        small.start()  # else its links are missed for a while first
        assert ids(small, overlay) == set()
    finally:
        del lab2.mounts[other]
        small.stop()
        small.start()
        other.unlink()


def fill_the_last_block(host: Host, network: str, path: str) -> None:
    """Attach until the journal has no room left in the block that it had begun."""
    for _ in range(200):
        if host.meshctl("attach", network, "--netns", path).returncode:
            return
        host.json("detach", network, "--netns", path)
    raise AssertionError("the disk never was full")


def test_a_disk_that_breaks_stops_what_needs_it_and_nothing_else(
    lab2: Lab, small: Host, pair_of_endpoints: list[Attached]
) -> None:
    first = lab2.hosts[0]
    with undisturbed(lab2.hosts, *pair_of_endpoints):
        run(
            "mount", "-o", "remount,abort", state_of(small).parent
        )  # as ext4 does itself on an error: read-only
        wait_for(
            "an attach is refused",
            25,
            lambda: small.meshctl("network", "create", "not-made").returncode == 1,
        )
        done = small.meshctl("network", "create", "not-made")
        assert "the state could not be written to disk" in done.stderr
        assert "nothing was changed" in done.stderr
        wait_for(
            "status says so",
            NOTICED_S,
            lambda: any("cannot be written" in line for line in small.status()["health"]),
        )
        first.json("network", "create", "made-meanwhile")
        small.wait_network("made-meanwhile")
        first.json("network", "rm", "made-meanwhile")
        assert first.meshctl("network", "inspect", "not-made").returncode == 1
        for host in lab2.hosts:
            host.wait_alive(2)
            host.wait_in_sync()
    to_its_own_disk(lab2, small)
    ends(small)
    small.wait_in_sync()
