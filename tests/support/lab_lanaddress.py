"""A service's LAN addresses in a lab, as a client on the LAN sees them."""

import json
import re
import struct
import subprocess
import threading
import time
from collections import Counter
from contextlib import contextmanager
from ipaddress import ip_address

from meshctl.errors import Failed
from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.lab.capture import Capture
from tests.support.sockets import ask

ADDRESSES = ("192.0.2.50", "2001:db8::50")
PORT = 8080
MOVED_S = 60.0
ATTEMPT_S = 0.2


def has(host, ip):
    """Return whether a host's kernel has an address."""
    return bool(wires.ip("-n", host.ns, "-o", "address", "show", "to", ip))


def mac_of(ns, device="eth0"):
    return json.loads(wires.ip("-n", ns, "-json", "link", "show", device))[0]["address"]


def states(host, service="web", ips=ADDRESSES):
    """Return the holder's name and the state of each of these addresses of a service, as a host sees them."""
    holders = host.get("services", service)["lan_holders"]
    return [(each["host"], each["state"]) for each in holders if each["address"] in ips]


def wait_for_holder(hosts, service="web", ips=ADDRESSES):
    """Wait until one of ``hosts`` has all the addresses, no other has any, and all agree. Return that host."""
    found = []

    def settled():
        found[:] = [host for host in hosts if any(has(host, ip) for ip in ips)]
        known = (service in [each["name"] for each in host.get("services")] for host in hosts)
        expected = [(host.name, "held") for host in found] * len(ips)
        return (
            len(found) == 1 and all(known) and all(states(host, service, ips) == expected for host in hosts)
        )

    try:
        wait_for("one host to hold the addresses", MOVED_S, settled)
    except Failed as error:
        for host in hosts:
            moves = [line for line in host.log.read_text().splitlines() if "LAN address" in line]
            error.add_note("\n".join([f"{host.name}: {host.get('services')}", *moves[-8:]]))
        raise
    return found[0]


def serves(ns, ip, port=PORT, protocol="tcp"):
    return isinstance(ask(ns, ip, port, protocol, seconds=ATTEMPT_S), tuple)


def wait_until_served(ns, ips=ADDRESSES, port=PORT):
    wait_for("the addresses to be served", MOVED_S, lambda: all(serves(ns, ip, port) for ip in ips))


@contextmanager
def asking(ns, protocol="udp"):
    """Keep making requests to both addresses, and yield a count of the results that are no answers."""
    stop, failures = threading.Event(), Counter()

    def run():
        while not stop.wait(0.005):
            answers = (ask(ns, ip, PORT, protocol, seconds=3) for ip in ADDRESSES)
            failures.update(each for each in answers if isinstance(each, str))

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield failures
    finally:
        stop.set()
        thread.join()


def answering(lab, ip, folder):
    """Have the LAN's gateway resolve an address, and return the MACs from which it gets answers."""
    packed, gateway = ip_address(ip).packed, bytes.fromhex(mac_of(lab.lan, wires.LAN_BRIDGE).replace(":", ""))
    with Capture(lab.lan, wires.LAN_BRIDGE, "arp or icmp6", folder / "answers") as capture:
        wires.batch(lab.lan, [f"neigh flush to {ip}", f"neigh replace {ip} dev {wires.LAN_BRIDGE} use"])
        time.sleep(0.3)

    def is_answer(frame):
        if frame[12:14] == b"\x08\x06":
            return frame[20:22] == struct.pack("!H", 2) and frame[28:32] == packed
        return frame[54] == 136 and frame[62:78] == packed

    return {frame[6:12].hex(":") for frame in capture.frames() if frame[:6] == gateway and is_answer(frame)}


def nft(ns, script):
    subprocess.run([*wires.netns_prefix(ns), "nft", "-f", "-"], input=script, text=True, check=True)


@contextmanager
def table(ns, text):
    """Have an nftables table in a namespace for a while."""
    nft(ns, text)
    try:
        yield
    finally:
        nft(ns, "delete " + re.match(r"table \w+ \w+", text)[0])


def cut_off(lab, host):
    """Have the switch drop a host's frames for a while, so that its NIC keeps the carrier.

    Removing the port instead could change the bridge's MAC, which empties the client's neighbour cache.
    """
    chains = (
        f'chain {name} {{ type filter hook {name} priority 0; {side} "p{host.number}" drop; }};'
        for name, side in (("prerouting", "iifname"), ("postrouting", "oifname"))
    )
    return table(lab.lan, f"table bridge cut{host.number} {{ {' '.join(chains)} }}")
