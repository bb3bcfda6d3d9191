"""What `status` and services know about a guest."""

import subprocess
import time

import pytest

from meshctl.client import Client
from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, wait_for
from meshd.features.guests.monitor import EVERY_S
from tests.support import advice
from tests.support.guests import Guest
from tests.support.lab_lanaddress import cut_off
from tests.support.lab_services import site_in
from tests.support.sockets import answers, ask, socket_in

long = pytest.mark.long


@pytest.mark.guest
def test_tap_without_a_running_guest_is_not_ready_and_no_backend(lab2, overlay, attach, stack):
    one, two = lab2.hosts
    site = stack.enter_context(site_in(lab2, attach))
    web = attach(two, overlay)
    first, second = (Guest(lab2, stack).start(one, overlay, "--label", "app=web") for _ in range(2))
    unopened = first.new_tap(one)
    first.close_tap(unopened)
    idle = one.json("attach", overlay, "--tap", unopened, "--mac", "52:54:00:00:02:01", "--label", "app=web")
    assert (idle["readiness"], idle["readiness_reason"]) == (
        "unhealthy",
        "its tap is down, or no virtual machine has it open",
    )
    service = site.create(overlay, "vms")["ips"][0]

    def answering():
        return {ask(web.ns, service, 80, seconds=1)[0] for _ in range(30)}

    wait_for("both guests", SETTLE_S, lambda: answering() == {first.name, second.name})
    second.close_tap(second.tap)
    second.wait_state(two, "unhealthy")
    wait_for("one guest", SETTLE_S, lambda: answering() == {first.name})
    second.open_tap(second.tap)
    second.wait_state(two, "ready")
    wait_for("both guests again", SETTLE_S, lambda: answering() == {first.name, second.name})


@long
def test_guest_that_starts_or_stops_while_the_daemon_is_down_gets_its_state_afterwards(operator, stack):
    one, two = operator.hosts(2)
    starts, stops = (Guest(operator.lab, stack).start(one, "blue") for _ in range(2))
    starts.close_tap(starts.tap)
    starts.wait_state(two, "unhealthy")
    one.kill()
    starts.open_tap(starts.tap)
    stops.close_tap(stops.tap)
    one.start()
    starts.wait_state(two, "ready")
    stops.wait_state(two, "unhealthy")


@long
@pytest.mark.guest
@pytest.mark.remedy("guest-source")
def test_guest_with_a_wrong_address_or_mac_is_reported_but_not_one_with_stray_frames(operator, stack):
    (host,) = operator.hosts(1)
    web = operator.attach(host, "web")
    static, other, noisy = (Guest(operator.lab, stack).start(host, "blue") for _ in range(3))
    wires.batch(static.ns, ["address flush dev eth0 scope global", "address add 10.1.0.77/24 dev eth0"])
    wires.batch(other.ns, ["link set eth0 address 52:54:00:12:34:56"])
    wires.batch(
        noisy.ns,
        ["address add 172.17.0.2/32 dev eth0", f"neighbour replace {web.v4} lladdr {web.mac} dev eth0"],
    )
    for guest, flags in ((static, ()), (other, ()), (noisy, ("-I", "172.17.0.2"))):
        command = ["ip", "netns", "exec", guest.ns, "ping", "-q", *flags, web.v4]
        stack.callback(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)).kill)

    address = advice.printed(host, rf"guest {static.name} sends only .* the address ([\d.]+)")
    mac = advice.printed(host, rf"guest {other.name} sends only .* the MAC (\S+)")
    with socket_in(static.ns, "::", "udp") as sock:  # link-local frames pass, but mend nothing
        sock.sendto(b"", ("ff02::1", 9, 0, static.link()["ifindex"]))
    time.sleep(2 * EVERY_S)
    reported = {line.split()[1] for line in host.status()["health"]}
    assert reported == {static.name, other.name}

    wires.batch(static.ns, ["address flush dev eth0 scope global", f"address add {address}/24 dev eth0"])
    wires.batch(other.ns, [f"link set eth0 address {mac}"])
    advice.ends(host)
    assert all(answers(web.ns, guest.v4, 8000) for guest in (static, other))


@long
@pytest.mark.remedy("guest-copy")
def test_copy_that_started_in_a_partition_is_reported_and_the_other_keeps_its_address(operator, stack):
    one, two = operator.hosts(2)
    web, guest = operator.attach(two, "web"), Guest(operator.lab, stack)
    copy = Guest(operator.lab, stack, guest.mac)
    copy.name = guest.name
    with cut_off(operator.lab, one):
        wait_for("the partition", 60, lambda: "failed" in [each["state"] for each in two.get("members")])
        guest.start(one, "blue")
        copy.start(two, "blue")
    for host, other in ((one, two), (two, one)):
        advice.printed(host, f"has a copy with the same MAC {guest.mac}: {guest.name} on {other.name}")
    copy.delete_tap(copy.tap)
    for host in (one, two):
        advice.ends(host, "copy")
    guest.stop(two)
    assert guest.restore(two)["ips"] == guest.endpoint["ips"]
    wait_for("the guest", SETTLE_S, lambda: answers(web.ns, guest.v4, 8000))


@long
def test_guests_that_end_just_before_their_daemon_stops_are_released(operator):
    one, two = operator.hosts(2)
    taps = [f"tap{number}" for number in range(100)]
    wires.batch(
        one.ns, [line for tap in taps for line in (f"tuntap add {tap} mode tap", f"link set {tap} group 7")]
    )
    for number, tap in enumerate(taps):
        Client(str(one.socket)).post(
            "guests", body={"network": "blue", "tap": tap, "mac": f"52:54:00:01:00:{number:02x}"}
        )
    wait_for("the endpoints", SETTLE_S, lambda: len(two.get("endpoints")) == len(taps))
    wires.batch(one.ns, ["link delete group 7"])
    one.stop()
    wait_for("the endpoints' end", SETTLE_S, lambda: two.get("endpoints") == [])
