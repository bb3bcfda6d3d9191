"""Endpoints of one overlay on three hosts, over real kernels."""

import itertools
import os
import re
import shutil
import signal
import struct
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import meshd
from meshctl.lab.cluster import Lab
from meshctl.lab.files import ROOT
from meshctl.lab.host import Host, wait_for
from meshd.features.monitor import frames
from tests.lab.capture import Capture
from tests.lab.labtools import Attach, Attached, NewNetwork, no_ping_is_lost
from tests.support.safety import promise

ARP, IPV4, IPV6 = 0x0806, 0x0800, 0x86DD
NEIGHBOUR_DISCOVERY = range(133, 138)  # ICMPv6 types of RFC 4861
VXLAN_PORT = 4789


def test_every_endpoint_reaches_every_other_over_both_families_from_the_first_ping_on(
    trio_of_endpoints: list[Attached],
) -> None:
    no_ping_is_lost(list(itertools.permutations(trio_of_endpoints, 2)))


def test_no_arp_and_no_neighbour_discovery_crosses_the_wire(
    lab3: Lab, trio_of_endpoints: list[Attached], tmp_path: Path
) -> None:
    here, there, _ = trio_of_endpoints
    with Capture(lab3.lan, "p1", f"udp port {VXLAN_PORT}", tmp_path / "wire") as capture:
        no_ping_is_lost([(here, there), (there, here)])
    inner = Counter(kind for frame in capture.frames() for kind in [inner_kind(frame)])
    assert inner[IPV4] > 0
    assert inner[IPV6] > 0
    assert set(inner) - {int.from_bytes(frames.ETHER_TYPE)} == {IPV4, IPV6}  # besides path probes


def test_frames_between_two_endpoints_do_not_reach_a_third_on_the_same_host(
    lab3: Lab, overlay: str, attach: Attach, tmp_path: Path
) -> None:
    first, second, _ = lab3.hosts
    here, listener, there = attach(first, overlay), attach(first, overlay), attach(second, overlay)
    first.wait_rows(there.mac)
    second.wait_rows(here.mac)
    with Capture(listener.ns, "eth0", "", tmp_path / "third") as capture:
        no_ping_is_lost([(here, there), (there, here)])
    to_one = [frame for frame in capture.frames() if not frame[0] & 1]  # what is for all may reach all
    with promise("an endpoint receives no frames of other endpoints"):
        assert [frame for frame in to_one if mac(frame[6:12]) in (here.mac, there.mac)] == []


def test_a_detached_endpoints_rows_go_everywhere(
    lab3: Lab, trio_of_endpoints: list[Attached], overlay: str
) -> None:
    gone = trio_of_endpoints[2]
    gone.host.json("detach", overlay, "--netns", gone.path)
    for host in lab3.hosts:
        host.wait_rows(gone.mac, there=False)
    names = {e["name"] for e in lab3.hosts[0].get("endpoints", network=overlay)}
    assert names == {e.name for e in trio_of_endpoints[:2]}


def test_no_address_is_given_twice_when_all_hosts_attach_at_once(
    lab3: Lab, overlay: str, attach: Attach
) -> None:
    with ThreadPoolExecutor(6) as pool:
        attached = list(pool.map(lambda host: attach(host, overlay), lab3.hosts * 4))
    given = Counter(ip for one in attached for ip in one.ips)
    with promise("no address is given twice"):
        assert [ip for ip, times in given.items() if times > 1] == []
    assert len(given) == 2 * len(attached)


def test_a_process_joins_for_as_long_as_it_runs_and_its_status_is_passed_on(
    lab3: Lab, overlay: str, attach: Attach
) -> None:
    first, second, _ = lab3.hosts
    to = attach(first, overlay)
    second.wait_rows(to.mac, there=False)
    wait_for("host2 knows the endpoint", 25, lambda: endpoints(second, overlay) == [to.name])
    done = second.meshctl("run", overlay, "--", "ping", "-n", "-c", "1", "-w", "25", to.v4)
    assert (done.returncode, done.stderr) == (0, "")
    assert second.meshctl("run", overlay, "--", "sh", "-c", "exit 7").returncode == 7
    assert [e["name"] for e in second.get("endpoints", network=overlay)] == [to.name]


@pytest.fixture
def patient_host(lab3: Lab) -> Iterator[Host]:
    """host2, whose daemon waits a minute instead of half a second for other hosts to program an endpoint."""
    host, folder = lab3.hosts[1], ROOT / f"patient-{lab3.id}"
    try:
        package = shutil.copytree(
            Path(meshd.__file__).parent, folder / "meshd", ignore=shutil.ignore_patterns("*.pyc.*")
        )
        module = package / "features/endpoints/propagation.py"
        source, changes = re.subn(r"(?m)^WAIT_S = \S+", "WAIT_S = 60.0", module.read_text())
        assert changes == 1
        module.write_text(source)
        host.stop()
        host.start(package)
        host.wait_alive(3)
        yield host
    finally:
        host.stop()
        shutil.rmtree(folder, ignore_errors=True)
        host.start()
        host.wait_alive(3)


@pytest.mark.long
def test_a_process_starts_once_the_hosts_on_its_network_have_its_endpoint_in_their_kernels(
    lab3: Lab, patient_host: Host, overlay: str, attach: Attach
) -> None:
    """The other host's daemon stands still for a while. Until it continues, that host would drop the only ping."""
    first, second = lab3.hosts[0], patient_host
    to = attach(first, overlay)
    wait_for("host2 knows the endpoint", 25, lambda: endpoints(second, overlay) == [to.name])
    with ThreadPoolExecutor() as pool:
        os.kill(first.pid, signal.SIGSTOP)
        try:
            running = pool.submit(second.meshctl, "run", overlay, "--", "ping", "-nc1", "-W10", to.v4)
            wait_for("the process has an endpoint", 25, lambda: len(endpoints(second, overlay)) == 2)
            time.sleep(1)  # a process that did not wait would send its ping now
        finally:
            os.kill(first.pid, signal.SIGCONT)
    done = running.result()
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
def test_a_process_starts_although_a_host_on_its_network_says_nothing(
    lab3: Lab, overlay: str, attach: Attach
) -> None:
    first, second, _ = lab3.hosts
    attach(first, overlay)
    os.kill(first.pid, signal.SIGSTOP)
    try:
        assert second.meshctl("run", overlay, "--", "sh", "-c", "exit 7").returncode == 7
    finally:
        os.kill(first.pid, signal.SIGCONT)


@pytest.mark.long
def test_a_process_that_is_killed_leaves_no_endpoint(lab3: Lab, overlay: str) -> None:
    host = lab3.hosts[0]
    running = subprocess.Popen(
        host.argv("meshctl", "run", overlay, "--", "sleep", "100"),
        env=host.environment(),
        stdin=subprocess.DEVNULL,
    )
    wait_for("the process has an endpoint", 25, lambda: len(endpoints(host, overlay)) == 1)
    running.send_signal(signal.SIGTERM)
    running.wait(timeout=60)
    wait_for("its endpoint is gone", 25, lambda: endpoints(host, overlay) == [])


@pytest.mark.long
def test_removing_a_network_with_endpoints_leaves_it_to_its_last_endpoint(
    lab3: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    first, second, _ = lab3.hosts
    network = new_network()
    attach(first, network)
    refused = second.meshctl("network", "rm", network)
    assert refused.returncode == 1
    assert refused.stderr.startswith("error: ")
    assert second.meshctl("network", "inspect", network).returncode == 0


@pytest.mark.long
def test_a_removed_network_leaves_nothing_in_any_kernel(
    lab3: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    first, second, _ = lab3.hosts
    network = new_network()
    one = attach(first, network)
    devices = one.devices
    assert f"mv{devices}" in first.run("ip", "-br", "link").stdout
    first.json("detach", network, "--netns", one.path)
    first.json("network", "rm", network)
    wait_for("its devices are gone", 25, lambda: devices not in first.run("ip", "-br", "link").stdout)
    wait_for("others forget it", 25, lambda: second.meshctl("network", "inspect", network).returncode == 1)


def endpoints(host: Host, network: str) -> list[str]:
    return [str(e["name"]) for e in host.get("endpoints", network=network)]


def mac(raw: bytes) -> str:
    return raw.hex(":")


def inner_kind(frame: bytes) -> int | tuple[int, int]:
    """Return the Ethernet type of the frame inside a VXLAN packet, or (IPV6, type) for neighbour discovery."""
    (outer,) = struct.unpack_from("!H", frame, 12)
    header = 14 + ((frame[14] & 15) * 4 if outer == IPV4 else 40)
    inner = frame[header + 8 + 8 :]  # UDP, VXLAN
    (kind,) = struct.unpack_from("!H", inner, 12)
    if kind == IPV6 and inner[14 + 6] == 58 and inner[14 + 40] in NEIGHBOUR_DISCOVERY:
        return (IPV6, inner[14 + 40])
    return int(kind)
