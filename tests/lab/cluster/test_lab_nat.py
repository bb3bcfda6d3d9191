"""Hosts behind 1:1 NAT are members like all others once they say which address leads to them."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshd.config import VXLAN_PORT
from meshd.model import text_ip
from tests.lab import nat
from tests.lab.capture import Capture
from tests.lab.labtools import Attached, no_ping_is_lost

pytestmark = pytest.mark.long

FIRST = "192.0.2.1"


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """host1 is on the LAN; host2 and host3 are behind one router, and host3 does not say so yet."""
    lab = Lab.up(3, tmp_path_factory.mktemp("nat") / "lab")
    _, *inside = lab.hosts
    for host in inside:
        host.stop()
    nat.put_behind(lab, inside)
    for host in inside:
        host.configure(gossip={"bind": nat.private(host)})
    inside[0].configure(gossip={"advertise": nat.public(inside[0])})
    for host in inside:
        host.start()
    yield lab
    lab.down()


def _needs_tunnel(host: Host) -> bool:
    status = host.status()
    return bool(status["encryption"]) or any("needs WireGuard" in line for line in status["health"])


def test_an_address_that_is_advertised_at_a_reload_makes_a_hidden_host_an_ordinary_one(cloud: Lab) -> None:
    first, _, third = cloud.hosts
    first.wait_alive(3)
    wait_for("host3 asks for WireGuard or has it", 90, lambda: _needs_tunnel(third))
    third.configure(gossip={"advertise": nat.public(third)})
    assert "gossip.advertise" in str(third.json("reload"))
    wanted = {"host1": FIRST, **{host.name: nat.public(host) for host in cloud.hosts[1:]}}

    def alive(host: Host) -> dict[str, str]:
        return {m["name"]: m["address"] for m in host.get("members") if m["state"] == "alive"}

    for host in cloud.hosts:
        wait_for(f"{host.name} sees all where they are", 60, lambda host=host: alive(host) == wanted)
    for host in cloud.hosts:
        wait_for(f"{host.name} is content", 120, lambda host=host: not host.status()["health"])


def test_the_overlay_passes_nat_both_ways_and_between_two_behind_it(cloud: Lab, tmp_path: Path) -> None:
    first = cloud.hosts[0]
    first.json("network", "create", "blue", "--ipv6")
    made = []
    for host in cloud.hosts:
        host.wait_network("blue")
        ns = cloud.container(f"on-{host.name}")
        made.append(Attached(host, ns, host.json("attach", "blue", "--netns", f"/run/netns/{ns}")))
    for host in cloud.hosts:
        host.wait_rows(*(one.mac for one in made))
        host.wait_in_sync()
    pairs = [(one, other) for one in made for other in made if one != other]
    with Capture(cloud.lan, "nat", f"udp port {VXLAN_PORT}", tmp_path / "wire") as capture:
        no_ping_is_lost(pairs)
    found = {(text_ip(frame[26:30]), text_ip(frame[30:34])) for frame in capture.frames()}
    public = [nat.public(host) for host in cloud.hosts[1:]]
    assert found == {(one, other) for each in public for one, other in ((FIRST, each), (each, FIRST))}, (
        "outside nobody has a private address"
    )
