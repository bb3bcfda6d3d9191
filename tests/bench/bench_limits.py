"""What waits for a daemon at its largest: one figure, or a few that belong together, for each part. Prints; asserts nothing.

    python tests/bench/bench_limits.py leave|first|idle|create|ports|gc|readers... [--size N]

``leave``    two hosts, one with 1,000 endpoints: ``meshctl leave`` there
``first``    a host that knows 100,000 endpoints of others on a network: its first own one there, then ``endpoint ls``,
             ``diff`` and memory
``idle``     1,000 networks at rest, without endpoints and with one each. MESHD_IDLE_S: for how many seconds; a full
             comparison comes only every quarter of an hour there
``create``   networks made one after the other, subnets and numbers chosen: the first 100 beside the last 100
``ports``    one endpoint that publishes 256 ports beside one that publishes none
``gc``       the CNI runtime's GC where 10,000 containers are gone, and where all are there: answers to others meanwhile
``readers``  16 who read ``endpoint ls``, then ``diff``, all the time at 10,000 endpoints: attaches meanwhile, memory

``--size`` stands for the part's number of endpoints, networks or containers.

The manual has the medians of 9 runs of ``first``, and of 4 of ``leave``. A host's first attach to an overlay
waits until the kernel has three entries for each remote endpoint, and the kernel accounts for more than half
of that time.
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from bench_scale import Lag, cpu_s, endpoints, give, give_endpoints, move, resident_mb, wait_ready
from benchlib import Unix

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host
from meshctl.namespaces.process import signals_raised
from meshd.core.plan import names
from meshd.model import Attachment, Item, Kind, Version

BOOT_ID = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
ON_A_BRIDGE = 500  # a bridge of the kernel has 1,023 ports at most
RESTED_S = 15.0
IDLE_S = float(os.environ.get("MESHD_IDLE_S", "60"))
READERS, READ_S = 16, 15.0
MOVED_AT_ONCE = 50


@contextlib.contextmanager
def lab_of(hosts: int) -> Iterator[Lab]:
    """Bring up a lab that goes again at the end."""
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as folder:
        lab = Lab.up(hosts, Path(folder) / "lab")
        try:
            yield lab
        finally:
            lab.down()


def line(what: str, value: float, unit: str, note: str = "") -> None:
    """Print one figure."""
    print(f"  {what:<56} {value:9.2f} {unit:<4} {note}", flush=True)


def timed(call: Callable[..., object], *args: object, **more: object) -> float:
    """Return how many seconds a call takes."""
    begun = time.perf_counter()
    call(*args, **more)
    return time.perf_counter() - begun


def step(host: Host, what: str, call: Callable[..., object], *args: object, goal: str = "") -> None:
    """Print how long a call takes, and the daemon's CPU meanwhile: on a busy machine that alone means something."""
    used = cpu_s(host.pid)
    took = timed(call, *args)
    line(what, took, "s", f"CPU {cpu_s(host.pid) - used:5.2f} {goal}")


def peak_mb(host: Host) -> float:
    """Return the most memory that a daemon has had (VmHWM)."""
    lines = dict(line.split(":", 1) for line in Path(f"/proc/{host.pid}/status").read_text().splitlines())
    return int(lines["VmHWM"].split()[0]) / 1024


def command(host: Host, *args: str, may_differ: bool = False) -> float:
    """Run meshctl as an operator does; return its seconds. ``diff`` says by its status alone that something differs."""
    begun = time.perf_counter()
    done = subprocess.run(
        host.argv("meshctl", *args), env=host.environment(), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
        check=False,
    )  # fmt: skip
    took = time.perf_counter() - begun
    if done.returncode and (done.stderr or not may_differ):
        raise RuntimeError(f"meshctl {' '.join(args)}: {done.stderr}")
    return took


def kernels_list(host: Host) -> None:
    """Have the kernel list its FDB rows, which is the least that ``diff`` waits for."""
    subprocess.run(host.argv("bridge", "fdb", "show"), stdout=subprocess.DEVNULL, check=True)


def attach(api: Unix, network: str, number: int, **more: object) -> str:
    """Attach a container that nobody else needs to see; return its endpoint's id."""
    netns = {"cookie": 1_000_000 + number, "boot_id": BOOT_ID, "path": f"/bench-{number}"}
    made = api.call("POST", "/v1/endpoints", {"network": network, "ifname": "eth0", "netns": netns, **more})
    return str(made["id"])


def attach_many(host: Host, container: str, wanted: list[str]) -> None:
    """Attach one container to each network named, and take the links' other ends away as a runtime does."""
    api, peers = Unix(host.socket), list[str]()
    for number, network in enumerate(wanted):
        peers.append(names.peer(bytes.fromhex(attach(api, network, number))))
        if len(peers) == MOVED_AT_ONCE or number + 1 == len(wanted):
            move(host, peers, container)
            peers.clear()


def leave(count: int) -> None:
    """Leave a cluster of two with so many endpoints."""
    print(f"leave with {count:,} endpoints")
    with lab_of(2) as lab:
        host = lab.hosts[0]
        spread = [f"net{number}" for number in range(-(-count // ON_A_BRIDGE))]
        for name in spread:
            host.json("network", "create", name)
        attach_many(host, lab.container("all"), [spread[number % len(spread)] for number in range(count)])
        used = cpu_s(host.pid)
        took = command(host, "leave")
        line("meshctl leave", took, "s", "to reach: 5")
        with contextlib.suppress(OSError, ValueError):
            line("CPU of the daemon", cpu_s(host.pid) - used, "s")


def first(count: int) -> None:
    """Attach the first container of a host to a network that has so many on others."""
    print(f"a network of {count:,} endpoints on other hosts")
    with lab_of(1) as lab:
        (host,) = lab.hosts
        host.json("network", "create", "big", "--subnet", "100.64.0.0/12")
        network = host.json("network", "inspect", "big")["id"]
        host.stop()
        give_endpoints(host, count, bytes.fromhex(network))
        host.begin()
        wait_ready(host)
        time.sleep(2)
        line("memory before", resident_mb(host.pid), "MB")
        api = Unix(host.socket)
        step(host, "first endpoint there", attach, api, "big", 1, goal="to reach: 2")
        step(host, "second", attach, api, "big", 2)
        move(host, [names.peer(bytes.fromhex(attach(api, "big", 3)))], lab.container("stays"))
        for _ in range(2):
            step(host, "meshctl endpoint ls", command, host, "endpoint", "ls", goal="to reach: 3")
            step(host, "GET /v1/endpoints", api.call, "GET", "/v1/endpoints")
            step(host, "meshctl diff", command, host, "diff")
            line("bridge fdb show", timed(kernels_list, host), "s")
        line("memory at most so far", peak_mb(host), "MB")
        host.run(
            "ip", "link", "set", names.bridge(bytes.fromhex(network)), "mtu", "1300"
        )  # a full comparison follows
        time.sleep(RESTED_S)
        line("memory after a repair", resident_mb(host.pid), "MB", "to reach: 300")
        line("memory at most", peak_mb(host), "MB")


def idle(count: int) -> None:
    """Let a daemon rest that has so many networks."""
    print(f"{count:,} networks at rest")
    with lab_of(1) as lab:
        (host,) = lab.hosts
        api = Unix(host.socket)
        for number in range(count):
            api.call("POST", "/v1/networks", {"name": f"net{number}"})
        rest(host, "without endpoints")
        attach_many(host, lab.container("all"), [f"net{number}" for number in range(count)])
        rest(host, "with an endpoint each")


def rest(host: Host, what: str) -> None:
    """Print what a daemon uses at rest."""
    time.sleep(RESTED_S)
    used = cpu_s(host.pid)
    time.sleep(IDLE_S)
    line(f"CPU {what}", 100 * (cpu_s(host.pid) - used) / IDLE_S, "%", "to reach: 0.5 of a core")


def create(count: int) -> None:
    """Make networks without asking for a subnet, and see whether the last take longer."""
    print(f"{count:,} networks made one by one")
    with lab_of(1) as lab:
        (host,) = lab.hosts
        api, took = Unix(host.socket), list[float]()
        used = cpu_s(host.pid)
        for number in range(count):
            took.append(timed(api.call, "POST", "/v1/networks", {"name": f"net{number}"}))
            if number + 1 in (100, count):
                median = 1000 * statistics.median(took[-100:])
                line(
                    f"the last 100 of {number + 1:,}: median",
                    median,
                    "ms",
                    f"CPU {10 * (cpu_s(host.pid) - used):.2f}",
                )
            if number + 1 in (100, count - 100):
                used = cpu_s(host.pid)


def ports(count: int) -> None:
    """Publish so many ports for one container, then for a second."""
    print(f"one container that publishes {count} ports")
    with lab_of(1) as lab:
        (host,) = lab.hosts
        api = Unix(host.socket)
        for number, published in enumerate((0, count, count)):
            asked = [f"{20000 + number * count + port}:{port + 1}" for port in range(published)]
            lag = Lag(host.socket)
            lag.start()
            line(
                f"attach with {published}",
                1000 * timed(attach, api, "bridge", number, published=asked),
                "ms",
            )
            lag.stop("others' answers meanwhile")


def gc(count: int) -> None:
    """Have the daemon told that so many containers are gone, or that they are all there. They are on its disk alone: no
    network of the kernel's has so many."""
    print(f"CNI GC of {count:,} containers")
    for kept in (True, False):
        with lab_of(1) as lab:
            (host,) = lab.hosts
            host.json("network", "create", "big", "--subnet", "100.64.0.0/12")
            network = bytes.fromhex(host.json("network", "inspect", "big")["id"])
            give_containers(host, count, network)
            host.begin()
            wait_ready(host)
            there = [{"containerID": f"c{number}", "ifname": "eth0"} for number in range(count)]
            config = {
                "cniVersion": "1.1.0", "name": "big", "type": "meshd", "cni.dev/valid-attachments": there if kept else [],
            }  # fmt: skip
            lag = Lag(host.socket)
            lag.start()
            step(host, "GC: all are there" if kept else "GC: all are gone", collect, host, config)
            lag.stop("others' answers meanwhile")


def collect(host: Host, config: dict[str, object]) -> None:
    """Say GC as the executable does."""
    said = [(b"V", b"1"), (b"E", b"CNI_COMMAND=GC"), (b"C", json.dumps(config).encode())]
    body = b"".join(tag + len(value).to_bytes(4, "big") + value for tag, value in said)
    api = Unix(host.dir / "run" / "cni.sock")
    api.request("POST", "/cni", body)
    answer = api.getresponse().read()
    if answer[:1] != b"O":
        raise RuntimeError(answer)


def give_containers(host: Host, count: int, network: bytes) -> None:
    """Write endpoints of this host's own, asked for by CNI, into a stopped daemon's snapshot."""
    me = bytes.fromhex(host.status()["host"]["id"])
    host.stop()
    mine = endpoints(count, [me], network)
    plugged = [
        Item(
            Kind.ATTACHMENT, item.id, Version(1, 0, me),
            Attachment(
                BOOT_ID, 1_000_000 + number, "/ns", "eth0", names.veth(item.id), names.peer(item.id), f"cni/big/c{number}/eth0"
            ),
        )
        for number, item in enumerate(mine)
    ]  # fmt: skip
    give(host, [*mine, *plugged])


class Reader(threading.Thread):
    """Reads one document of a daemon's again and again."""

    def __init__(self, host: Host, target: str, until: float) -> None:
        super().__init__(daemon=True)
        self._host, self._target, self._until = host, target, until
        self.answers = 0

    def run(self) -> None:
        api = Unix(self._host.socket)
        while time.perf_counter() < self._until:
            api.request("GET", self._target)
            response = api.getresponse()
            while response.read(1 << 16):
                pass
            self.answers += 1


def readers(count: int) -> None:
    """Attach while many read."""
    print(f"{READERS} readers at {count:,} endpoints")
    with lab_of(1) as lab:
        (host,) = lab.hosts
        host.json("network", "create", "big", "--subnet", "100.64.0.0/12")
        network = host.json("network", "inspect", "big")["id"]
        host.stop()
        give_endpoints(host, count, bytes.fromhex(network))
        host.begin()
        wait_ready(host)
        api = Unix(host.socket)
        attach(api, "big", 0)
        line("memory before", resident_mb(host.pid), "MB")
        number = 1
        for target in ("/v1/version", "/v1/endpoints", "/v1/diff"):
            until, took = time.perf_counter() + READ_S, []
            reading = [Reader(host, target, until) for _ in range(READERS)]
            for reader in reading:
                reader.start()
            while time.perf_counter() < until:
                took.append(timed(attach, api, "big", number))
                number += 1
                time.sleep(0.1)
            for reader in reading:
                reader.join()
            said = sum(reader.answers for reader in reading)
            line(
                f"attach while they read {target}: median",
                statistics.median(took),
                "s",
                f"worst {max(took):.2f} s",
            )
            line("memory at most", peak_mb(host), "MB", f"{said} answers")


PARTS: dict[str, tuple[Callable[[int], None], int]] = {
    "leave": (leave, 1_000),
    "first": (first, 100_000),
    "idle": (idle, 1_000),
    "create": (create, 1_000),
    "ports": (ports, 256),
    "gc": (gc, 10_000),
    "readers": (readers, 10_000),
}


def main() -> None:
    """Run the parts asked for, or all."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="*", choices=[*PARTS, []])
    parser.add_argument("--size", type=int, help="of the part: endpoints, networks, ports or containers")
    options = parser.parse_args()
    print(f"load of this machine before: {os.getloadavg()[0] / (os.cpu_count() or 1):.1f} a core")
    for part in options.parts or PARTS:
        run, size = PARTS[part]
        run(options.size or size)


if __name__ == "__main__":
    with signals_raised():  # what was made goes, also when it is ended
        main()
