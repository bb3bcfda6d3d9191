"""Measures what a lab's daemons cost per host: CPU time and traffic when idle, and CPU time for a change."""

import ctypes
import json
import statistics
import subprocess
import time
from collections.abc import Callable

from meshctl.client import Client
from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host

IDLE_S = 20.0
CHANGES = 6
CHANGE_S = 2.0  # the time that each change is given to reach all hosts' disks and kernels
FEW_BACKENDS = 3
ETHERNET_HEADER_BYTES = 14
IDLE_WITHOUT_ARP = "idle traffic without ARP, bytes/s"
ARP_COUNTER = """
table bridge costs {
  counter arp_packets {}
  chain arriving { type filter hook prerouting priority 0; ether type arp counter name arp_packets; }
}
"""


def cpu_ms(host: Host) -> float:
    """Return the CPU time that a host's daemon has used, also in threads that have ended."""
    clock = ctypes.c_int()
    assert ctypes.CDLL(None).clock_getcpuclockid(host.pid, ctypes.byref(clock)) == 0
    return 1000 * time.clock_gettime(clock.value)


def sent_bytes(lab: Lab) -> int:
    """Return the bytes that all hosts have sent to the LAN, with Ethernet headers and ARP."""
    ports = json.loads(wires.ip("-n", lab.lan, "-s", "-j", "link", "show", "master", wires.LAN_BRIDGE))
    return sum(port["stats64"]["rx"]["bytes"] for port in ports)


def arp_bytes(lab: Lab) -> int:
    """Return the bytes of ARP, with Ethernet headers, that all hosts have sent since ARP_COUNTER was loaded."""
    listing = subprocess.check_output([*wires.netns_prefix(lab.lan), "nft", "-j", "list", "counters"])
    (counter,) = [each["counter"] for each in json.loads(listing)["nftables"] if "counter" in each]
    return counter["bytes"] + ETHERNET_HEADER_BYTES * counter["packets"]


def during(lab: Lab, action: Callable[[], object]) -> tuple[float, float]:
    """Run ``action``. Return the median CPU time of a daemon in milliseconds, and the seconds that it took."""
    before, began = [cpu_ms(host) for host in lab.hosts], time.monotonic()
    action()
    used = [cpu_ms(host) - was for host, was in zip(lab.hosts, before, strict=True)]
    return statistics.median(used), time.monotonic() - began


def measure(lab: Lab, network: str) -> dict[str, float]:
    """Measure a settled lab.

    Each host has an endpoint with the label app=web on ``network``, and FEW_BACKENDS of them have tier=few.
    """
    client = Client(str(lab.hosts[0].socket))
    wires.nft(lab.lan, ARP_COUNTER)
    before = sent_bytes(lab)
    idle_ms, idle_s = during(lab, lambda: time.sleep(IDLE_S))
    sent = sent_bytes(lab) - before
    host_seconds = idle_s * len(lab.hosts)
    found = {
        "idle traffic, bytes/s": sent / host_seconds,
        IDLE_WITHOUT_ARP: (sent - arp_bytes(lab)) / host_seconds,
        "idle CPU, ms/s": idle_ms / idle_s,
    }

    def cost(path: str, body: Callable[[int], dict[str, object]]) -> float:
        def changes() -> None:
            for number in range(CHANGES):
                client.post(path, body=body(number))
                time.sleep(CHANGE_S)

        used_ms, took_s = during(lab, changes)
        return (used_ms - took_s * idle_ms / idle_s) / CHANGES

    def service(name: str, selector: str, **more: object) -> dict[str, object]:
        return {"network": network, "name": name, "selector": [selector], "ports": ["80"], **more}

    found["new network, ms"] = cost(
        "networks", lambda n: {"name": f"net{n}", "subnets": [f"10.{n + 70}.0.0/16"]}
    )
    found[f"new service with {FEW_BACKENDS} backends, ms"] = cost(
        "services", lambda n: service(f"few{n}", "tier=few")
    )
    found["new published service with a backend per host, ms"] = cost(
        "services", lambda n: service(f"all{n}", "app=web", published=[f"{9000 + n}:80"])
    )
    return found
