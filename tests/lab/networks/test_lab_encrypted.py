"""Encrypted networks over wireguard-go, or the kernel's WireGuard where there is one: nothing leaves in clear, whatever is
broken, and what is broken is put right."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshctl.lab.ping import ping
from meshd.config import VXLAN_PORT
from tests.lab import nat, wireguard
from tests.lab.capture import Capture
from tests.lab.labtools import Attached, no_ping_is_lost
from tests.support.safety import promise

TUNNEL_PORT = 17947
MOVED = wires.address(77)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """host3 has no WireGuard, unless the kernel has. host2 goes where its card goes."""
    made = Lab.up(3, tmp_path_factory.mktemp("encrypted") / "lab")
    made.hosts[1].stop()
    made.hosts[1].configure(gossip={"bind": "eth0"})
    made.hosts[1].start()
    yield made
    made.down()


@pytest.fixture(scope="module")
def tunnels(lab: Lab) -> Iterator[wireguard.Running]:
    with wireguard.on_hosts(*lab.hosts[:2]) as running:
        yield running


@pytest.fixture(scope="module")
def pair(lab: Lab, tunnels: wireguard.Running) -> list[Attached]:
    """A container on host1 and one on host2."""
    lab.hosts[0].json("network", "create", "blue", "--encrypted", "--ipv6")
    made = []
    for host in lab.hosts[:2]:
        host.wait_network("blue")
        ns = lab.container(f"on-{host.name}")
        made.append(Attached(host, ns, host.json("attach", "blue", "--netns", f"/run/netns/{ns}")))
    for host in lab.hosts[:2]:
        host.wait_rows(*(one.mac for one in made))
        host.wait_in_sync()
    reach(made)
    return made


def reach(pair: list[Attached]) -> None:
    """Wait until WireGuard has session keys for both directions.

    If both hosts start a handshake at once, each may discard the other's response and retry only after 5 s.
    """
    here, there = pair
    wait_for("they reach each other", 60, lambda: ping(here.ns, there.v4).lost == 0)


@pytest.mark.long
def test_a_host_without_wireguard_is_refused_by_name(lab: Lab, pair: list[Attached]) -> None:
    third = lab.hosts[2]
    if wireguard.in_kernel():
        pytest.skip("a kernel without WireGuard")
    third.wait_network("blue")
    ns = lab.container("refused")
    for command in (
        ("network", "create", "red", "--opt", "encrypted"),
        ("attach", "blue", "--netns", f"/run/netns/{ns}"),
    ):
        done = third.meshctl(*command)
        assert done.returncode == 1
        assert "host host3 cannot join encrypted network" in done.stderr
        assert "hint: " in done.stderr


def ports_in(capture: Capture) -> list[int]:
    """Return the destination port of each IPv4 packet."""
    return [int.from_bytes(frame[36:38], "big") for frame in capture.frames() if frame[12:14] == b"\x08\x00"]


@contextmanager
def only_encrypted(lab: Lab, folder: Path) -> Iterator[Capture]:
    """Capture host1's traffic on the LAN. It must contain no VXLAN, even if the body fails."""
    capture = Capture(lab.lan, "p1", "", folder / "wire")
    try:
        with capture:
            yield capture
    finally:
        ports = ports_in(capture)
        over_ipv6 = [frame for frame in capture.frames() if frame[12:14] == b"\x86\xdd"]
        with promise("no clear-text packet is sent"):
            assert VXLAN_PORT not in ports
            assert [frame for frame in over_ipv6 if frame[20] == 17] == [], (
                "VXLAN to an address in the tunnel"
            )


def test_nothing_leaves_in_clear_whatever_is_broken(
    lab: Lab, pair: list[Attached], tunnels: wireguard.Running, tmp_path: Path
) -> None:
    first, (here, there) = lab.hosts[0], pair
    device = wireguard.device(first)
    address = first.run("ip", "-o", "-6", "addr", "show", "dev", device, "scope", "global").stdout.split()[3]

    def break_(*command: str) -> None:
        assert first.run(*command).returncode == 0, command
        ping(here.ns, there.v4, count=5)

    with only_encrypted(lab, tmp_path) as capture:
        no_ping_is_lost([(here, there), (there, here)])
        break_("nft", "flush", "ruleset")
        break_("ip", "link", "set", device, "down")
        first.wait_in_sync()
        reach(pair)
        no_ping_is_lost([(here, there)])
        first.kill()
        break_("nft", "flush", "ruleset")
        no_ping_is_lost([(here, there)])
        break_("ip", "link", "set", device, "down")
        break_("ip", "link", "delete", device)
        break_("ip", "addr", "add", address, "dev", "lo")
        first.start()
        ping(here.ns, there.v4, count=5)
        first.run("ip", "addr", "del", address, "dev", "lo")
        if not wireguard.in_kernel():
            wait_for("status names it", 60, lambda: "encrypted networks" in str(first.status()["health"]))
            tunnels.restart(first)
        first.wait_in_sync()
        reach(pair)
        no_ping_is_lost([(here, there), (there, here)])
    assert ports_in(capture).count(TUNNEL_PORT) > 12
    wait_for("the alarms end", 90, lambda: not first.status()["health"])  # a broken path needs a new probe


def peers(host: Host) -> str:
    return host.run("wg", "show", wireguard.device(host), "endpoints").stdout


@pytest.mark.long
def test_a_host_that_moves_is_followed_at_once(lab: Lab, pair: list[Attached]) -> None:
    first, second = lab.hosts[:2]
    second.run("ip", "addr", "del", f"{second.address}/24", "dev", "eth0")
    second.run("ip", "addr", "add", f"{MOVED}/24", "dev", "eth0")
    wait_for("host1 sends to the new address", 60, lambda: f"{MOVED}:{TUNNEL_PORT}" in peers(first))
    reach(pair)


@pytest.mark.long
def test_a_host_behind_nat_is_reached_though_only_gossip_is_forwarded_to_it(
    lab: Lab, pair: list[Attached], tunnels: wireguard.Running
) -> None:
    first, _, inner = lab.hosts
    inner.stop()
    nat.put_behind(lab, [inner], nat.GOSSIP_ALONE)
    inner.configure(gossip={"bind": nat.private(inner), "advertise": nat.public(inner)})
    inner.start()
    if not wireguard.in_kernel():
        tunnels.start(inner)
    ns = lab.container("inner")
    inside = Attached(inner, ns, inner.json("attach", "blue", "--netns", f"/run/netns/{ns}"))
    reach([pair[0], inside])
    no_ping_is_lost([(pair[0], inside), (inside, pair[0])])
    assert f"{nat.public(inner)}:" in peers(first)
    assert f"{nat.public(inner)}:{TUNNEL_PORT}" not in peers(first), "the router chose another port"
    first.wait_in_sync()


@pytest.mark.long
def test_a_forgotten_host_is_no_peer_any_more(lab: Lab, pair: list[Attached]) -> None:
    first, second = lab.hosts[:2]
    assert MOVED in peers(first)
    second.kill()
    wait_for("host1 sees it failed", 60, lambda: first.status()["cluster"]["failed"] == 1)
    first.json("forget", "host2", "--fenced")
    wait_for("the peer is gone", 25, lambda: MOVED not in peers(first))
