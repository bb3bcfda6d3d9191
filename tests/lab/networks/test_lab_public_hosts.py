"""Hosts with public addresses send no clear text unless the user has chosen it."""

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshd.config import VXLAN_PORT
from tests.lab import wireguard
from tests.lab.capture import Capture
from tests.lab.labtools import released_package
from tests.support import advice
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, ask

long = pytest.mark.long
PUBLIC = "192.0.3"  # documentation addresses do not count as public, and the lab has no way out


def build(operator, *kinds):
    """Create a "public" or "private" host for each of ``kinds``, all on one LAN, without starting them."""
    lab = operator.lab = Lab.up(len(kinds), operator.folder / "lab", bare=True)
    operator.stack.callback(lab.down)
    for host, kind in zip(lab.hosts, kinds, strict=True):
        wires.batch(host.ns, [f"route add {PUBLIC}.0/24 dev eth0 metric 5"])
        if kind == "public":
            host.address = f"{PUBLIC}.{host.number}"
            wires.batch(host.ns, [f"address add {host.address}/24 dev eth0"])
    return lab.hosts


def start(operator, *hosts, package=None):
    """Have the lab's first host found the cluster, and the others join it."""
    lab = operator.lab
    first = lab.hosts[0]
    for host in hosts:
        lab._write_config(host, *(["init"] if host is first else ["join", first.json("token")["token"]]))
        host.start(package)
    running = [host for host in lab.hosts if host.alive]
    for host in running:
        host.wait_alive(len(running))


def vxlan_frames(operator, source, ip, port=8000):
    """Return the answer to a request, and the VXLAN packets in clear text that carried a part of it."""
    what = f"udp dst port {VXLAN_PORT} and greater 200"
    with Capture(operator.lab.lan, wires.LAN_BRIDGE, what, operator.folder / "wire") as capture:
        answer = ask(source, ip, port, "udp", size=200, seconds=10 * SILENCE_S)
    return answer, capture.frames()


def test_new_overlay_between_public_hosts_is_encrypted(operator):
    one, two = build(operator, "public", "public")
    start(operator, one, two)
    if not wireguard.in_kernel():
        refused = one.meshctl("network", "create", "blue")
        assert refused.returncode == 1
        assert "--no-encrypted" in refused.stderr
    operator.stack.enter_context(wireguard.on_hosts(one, two))
    created = one.meshctl("network", "create", "blue")
    assert f"blue is encrypted, because host1 has the public address {one.address}" in created.stderr
    assert one.meshctl("network", "create", "open", "--no-encrypted").stderr == ""
    two.wait_network("open")
    web, db = operator.attach(one, "web"), operator.attach(two, "db")
    left, right = operator.attach(one, "left", network="open"), operator.attach(two, "right", network="open")
    advice.flows(web, db)
    advice.flows(left, right)

    assert vxlan_frames(operator, left.ns, right.v4)[1]
    answer, frames = vxlan_frames(operator, web.ns, db.v4)
    assert answer[0] == "db"
    with promise("no clear-text packet is sent"):
        assert frames == []
    assert two.meshctl("network", "create", "blue").returncode == 0
    assert one.status()["health"] == two.status()["health"] == []


@long
@pytest.mark.remedy("public-host-excluded")
@pytest.mark.parametrize("creator", ["this version", "0.2.2314"])
def test_public_host_that_joins_later_stays_off_a_plain_overlay(operator, creator):
    private, public = build(operator, "private", "public")
    with released_package(operator.lab, "0.2.2314") as package:
        start(operator, private, package=package if creator == "0.2.2314" else None)
        private.json("network", "create", "blue")
        private.stop()
    private.start()
    db = operator.attach(private, "db")
    private.json("service", "create", "blue", "db", "--port", "8000/udp", "--publish", "8080:8000/udp")
    start(operator, public)
    public.wait_network("blue")
    public.stop()
    public.start()  # it must remember that it joined after the upgrade

    for what in (("--netns", operator.lab.container("refused")), ("--host",)):
        refused = public.meshctl("attach", "blue", *what)
        assert refused.returncode == 1
        assert "meshctl network update blue --encrypted" in refused.stderr
    public.wait_in_sync()
    with promise("no clear-text packet is sent"):
        assert vxlan_frames(operator, operator.lab.lan, wires.address(2), 8080)[1] == []

    operator.stack.enter_context(wireguard.on_hosts(private, public))
    advice.run(
        public, advice.printed(public, "blue is not encrypted, so it carries no traffic .*network: (.*)")
    )
    answer, frames = vxlan_frames(operator, operator.lab.lan, wires.address(2), 8080)
    assert (answer[0], frames) == ("db", [])
    advice.flows(operator.attach(public, "web"), db)
    advice.ends(public)


@long
@pytest.mark.remedy("clear-text")
def test_overlays_that_span_public_hosts_survive_the_upgrade_and_are_reported(operator):
    hosts = one, two = build(operator, "public", "public")
    with released_package(operator.lab, "0.2.2314") as package:
        start(operator, one, two, package=package)
        for name in ("blue", "open"):
            one.json("network", "create", name)
        two.wait_network("open")
        web, db = operator.attach(one, "web"), operator.attach(two, "db")
        for host in hosts:
            host.stop()
            host.start()
            advice.flows(web, db)
    advice.flows(web, operator.attach(two, "new"))

    command = advice.printed(
        two, "blue is not encrypted, so its traffic crosses the internet .*network: (.*)"
    )
    operator.stack.enter_context(wireguard.on_hosts(*hosts))
    advice.run(two, command)
    answer, frames = vxlan_frames(operator, web.ns, db.v4)
    assert (answer[0], frames) == ("db", [])
    assert "network open is not encrypted" in one.meshctl("status").stdout
    one.json("network", "update", "open", "--no-encrypted")
    for host in hosts:
        advice.ends(host)
