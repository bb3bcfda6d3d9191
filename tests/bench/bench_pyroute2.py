"""What the hand-packed netlink code saves: CPU time against pyroute2, and the cost of importing it.

    python tests/bench/bench_pyroute2.py

Only encoding and decoding are timed. The one request that is sent reads the loopback interface.

pyroute2 is a general library and converts addresses to and from text, whereas meshd handles only the
attributes that it needs. The manual has the medians of 9 rounds.
"""

import statistics
import subprocess
import sys
import time
from contextlib import closing

from pyroute2.netlink.rtnl.ifinfmsg import ifinfmsg
from pyroute2.netlink.rtnl.ndmsg import ndmsg

from meshd.core.plan.objects import FdbKey, FdbTarget, NeighKey
from meshd.system.kernel.devices import linkdump, linkwrite
from meshd.system.kernel.netlink import netlink
from meshd.system.kernel.rtnetlink import neighbours

COUNT, ROUNDS = 1000, 9
VTEP = bytes((10, 0, 0, 2))
MACS = [b"\2\0" + number.to_bytes(4) for number in range(COUNT)]
IMPORT = """
import time, meshd.daemon
def resident(): return int(open("/proc/self/statm").read().split()[1]) * 4096
size, began = resident(), time.process_time()
import pyroute2
print(f"import into the daemon: {(time.process_time() - began) * 1e3:.0f} ms, {(resident() - size) / 1e6:.0f} MB")
"""


def encode(form, **fields):
    message = form()
    message.update(fields)
    message.encode()


def decode(form, data, *keys):
    message = form(data)
    message.decode()
    return [message.get(key) for key in keys]


def cases():
    """Yield (operation, our code, pyroute2's). Each function does the operation COUNT times."""
    entries = [(FdbKey("vx0", mac, "self"), FdbTarget(dst=VTEP)) for mac in MACS]
    yield (
        "encode an FDB entry",
        lambda: neighbours.pack_put_fdb(entries, {"vx0": 7}),
        lambda: [
            encode(ndmsg, ifindex=7, attrs=[("NDA_LLADDR", mac.hex(":")), ("NDA_DST", "10.0.0.2")])
            for mac in MACS
        ],
    )
    events = neighbours.pack_put_neigh([(NeighKey("br0", VTEP), mac) for mac in MACS], {"br0": 7})
    yield (
        "decode a neighbour event",
        lambda: [list(neighbours.parse(event)) for event in events],
        lambda: [decode(ndmsg, event, "lladdr", "dst") for event in events],
    )
    info = ("IFLA_LINKINFO", {"attrs": [("IFLA_INFO_KIND", "veth")]})
    yield (
        "encode a new interface",
        lambda: [linkwrite.pack_new_device("mh0", "veth", mtu=1450, mac=mac, master=7) for mac in MACS],
        lambda: [
            encode(ifinfmsg, attrs=[("IFLA_IFNAME", "mh0"), ("IFLA_MTU", 1450), ("IFLA_ADDRESS", mac.hex(":")), info, ("IFLA_MASTER", 7)])
            for mac in MACS
        ],
    )  # fmt: skip
    with closing(netlink.Netlink()) as link:
        (loopback,) = link.get([linkdump.pack_get_request("lo")])
    yield (
        "decode an interface",
        lambda: [linkdump.parse(loopback) for _ in MACS],
        lambda: [decode(ifinfmsg, loopback, "ifname", "mtu", "address", "af_spec") for _ in MACS],
    )


def microseconds(work):
    began = time.process_time()
    work()
    return (time.process_time() - began) / COUNT * 1e6


def main():
    for operation, *ways in cases():
        rounds = [[microseconds(way) for way in ways] for _ in range(ROUNDS)]
        ours, theirs = map(statistics.median, zip(*rounds, strict=True))
        print(f"{operation}: {ours:.1f} us by hand, {theirs:.0f} us with pyroute2, ratio {theirs / ours:.0f}")
    subprocess.run([sys.executable, "-c", IMPORT], check=True)


if __name__ == "__main__":
    main()
