"""Another program deletes or changes each kind of kernel object on a host that uses most features.

test_lab_routing.py does that to routing rules, and checks the traffic too.
"""

import os
import signal

import pytest

from meshctl.lab.host import wait_for
from meshd.core.plan.reserved_numbers import ACCELERATION_PREFERENCE
from meshd.features.acceleration import loader
from tests.support import kernelstate
from tests.support.acceleration import skip_unless_supported, state, wait_fast
from tests.support.advice import NOTICED_S

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

LAN_ADDRESS = "192.0.2.50"
NETWORKS = {
    "front": "--ipv6 --host-access",
    "back": "--ipv6 --internal",
    "secret": "--encrypted",
    "lan": "-d macvlan --parent eth0 --subnet 192.0.2.0/24 --ip-range 192.0.2.128/26 --host-access",
}
# Each command runs for all devices whose names start with the pattern, with the name in $dev.
FAULTS = [
    ("lo", "ip address flush dev $dev scope global"),
    ("lo", "ip link set $dev down; ip link set $dev up"),
    ("eth0", f"ip address delete {LAN_ADDRESS}/32 dev $dev"),
    ("m", "ip address flush dev $dev"),
    ("m", "ip -4 route flush dev $dev; ip -6 route flush table all proto 109 dev $dev"),
    ("m", "ip neighbour flush dev $dev nud all"),
    ("m", "ip link set $dev down"),
    ("m", "ip link set $dev mtu 1300"),
    ("m", "ip link set $dev mtu 1000"),
    ("m", "ip link set $dev nomaster"),
    ("m[dosv]", "ip link delete $dev"),
    ("m[hv]", "bridge link set dev $dev learning on flood on"),
    ("mo[^x]", "ip link set $dev type bridge stp_state 1 mcast_snooping 1"),
    ("mv", "ip link set $dev type vxlan ttl 1"),
    ("mh", f"tc filter delete dev $dev ingress pref {ACCELERATION_PREFERENCE}"),
    ("mox", "sysctl -w net.ipv4.conf.$dev.{rp_filter=1,arp_ignore=0,route_localnet=0}"),
]


@pytest.fixture(scope="module")
def host(lab2):
    host, other = lab2.hosts
    lab2.provide_wireguard(host, other)
    if not loader.missing_requirement():  # with the programs loaded, later bridge ports get tc filters
        host.json("network", "create", "first")
        host.json("attach", "first", "--netns", lab2.container("first"))
        wait_fast(host)
    for name, flags in NETWORKS.items():
        host.json("network", "create", name, *flags.split())
        if name == "back":
            host.json("policy", "isolate", name)
        for each in lab2.hosts:
            each.wait_network(name)
            ns = lab2.container(f"{name}{each.number}")
            each.json("attach", name, f"--netns=/run/netns/{ns}", f"--name=web{each.number}")
    other.json("drain")  # so the LAN address always returns to the first host
    host.json(
        "service", "create", "front", "web1", "--port=80", "--publish=80:80", f"--lan-address={LAN_ADDRESS}"
    )
    return host


@pytest.mark.parametrize(("devices", "command"), FAULTS)
def test_the_kernel_returns_to_its_former_state(host, devices, command):
    if str(ACCELERATION_PREFERENCE) in command:
        skip_unless_supported()
    host.stop()  # a daemon backs off after five repairs of one object
    host.start()
    address = f"address {LAN_ADDRESS}/32 dev eth0"
    wait_for("the LAN address", NOTICED_S, lambda: address in kernelstate.read(host.ns))
    wait_for("acceleration", NOTICED_S, lambda: state(host)["problem"] != "starting")
    host.wait_in_sync()
    before = kernelstate.read(host.ns)
    os.kill(host.pid, signal.SIGSTOP)
    try:
        host.run("bash", "-c", f"for dev in $(ip -br link | grep -Eo '^{devices}\\w*'); do {command}; done")
        assert kernelstate.changes(host.ns, before)
    finally:
        os.kill(host.pid, signal.SIGCONT)
    kernelstate.wait_restored(host.ns, before, NOTICED_S)
    host.wait_in_sync()


def test_a_backend_is_ready_again_after_a_late_repair_of_its_port(host):
    host.stop()
    host.start()
    (web,) = (each for each in host.get("endpoints") if (each["name"], each["network"]) == ("web1", "front"))

    def set_down():
        host.run("ip", "link", "set", f"mh{web['id'][:8]}", "down")
        return any(each["kind"] == "kernel-fight" for each in host.events())

    wait_for("the daemon to back off", NOTICED_S, set_down)
    set_down()
    wait_for("the repair", NOTICED_S, lambda: host.get("diff")["in_sync"])
    wait_for("a ready backend", NOTICED_S, lambda: "1/1" in host.meshctl("service", "ls").stdout)
