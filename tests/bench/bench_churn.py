"""Measures the memory that a daemon keeps for each object that was created and removed. Prints; asserts nothing.

    python tests/bench/bench_churn.py [KIND...] [--count N]

Each kind gets a new cluster of two hosts. host1 creates and removes the objects, and each has a new name.

``running``    the growth of a daemon's resident memory, divided by the number of objects
``journal``    the same after a restart that replays the journal, which has all changes since the last compaction
``snapshot``   the same after a restart that loads only the remaining records
``disk``       the size of these records

The store's history of replaced records has a fixed limit, so it is filled before the measurement.

The kinds ``client`` and ``host`` use one host in memory, and give the growth of the Python heap instead.

The manual gives the figure of the host on which it is larger.
"""

import argparse
import gc
import ipaddress
import os
import shutil
import sys
import time
import tracemalloc
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import structlog
import trio
from bench_limits import attach, lab_of
from benchlib import Unix, resident_mb

from meshctl.lab import daemon
from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, Host, wait_for
from meshctl.namespaces.process import signals_raised
from meshd.core.state.store import HISTORY_KEYS
from meshd.core.wire.codec import encode_item
from meshd.system.storage.bootcopy import build_store_from_entries
from meshd.system.storage.journal import Journal
from tests.lab.cnitools import Runtime
from tests.support import churn
from tests.support.attaching import made
from tests.support.lab_engine import Engine, new_id
from tests.support.world import World

WARM_UP = 150  # objects that add the feature and fill the event log before the measurement begins
QUIET_S = 6.0  # long enough for a round of the periodic jobs
KEPT = "kept"  # a network that stays, with a container on each host


class Site:
    """Two real daemons. Each method named in ON_DAEMONS creates one object and removes it."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.one, self.two = lab.hosts
        self.one.json("network", "create", KEPT)
        self.two.wait_network(KEPT)
        for host in lab.hosts:
            namespace = lab.container(host.name)
            host.json("attach", KEPT, "--netns", f"/run/netns/{namespace}", "--name", host.name)
        self._spare = f"/run/netns/{lab.container('spare')}"

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Call host1's API."""
        api = Unix(self.one.socket)
        try:
            return api.call(method, f"/v1/{path}", body)
        finally:
            api.close()

    def _visit(self, network: str, hosts: list[Host], number: int) -> None:
        """Attach a container on each of ``hosts``, and then detach them all."""
        apis = [Unix(host.socket) for host in hosts]
        ids = [attach(api, network, 2 * number + at) for at, api in enumerate(apis)]
        for api, id_ in zip(apis, ids, strict=True):
            api.call("DELETE", f"/v1/endpoints/{id_}")
            api.close()

    def _remove(self, network: str) -> None:
        wait_for("no endpoints", SETTLE_S, lambda: not self.one.get("endpoints", network=network))
        self.call("DELETE", f"networks/{network}")

    def overlay(self, number: int) -> None:
        """overlay network, a container on each host"""
        name = f"net{number}"
        self.call("POST", "networks", {"name": name})
        self.two.wait_network(name)
        self._visit(name, [self.one, self.two], number)
        self._remove(name)

    def project(self, number: int) -> None:
        """overlay network with containers, service and policy"""
        name = f"net{number}"
        self.call("POST", "networks", {"name": name})
        self.call("POST", "services", {"network": name, "name": "web", "ports": ["80"]})
        self.call("POST", "policy/isolations", {"network": name})
        self.call("POST", "policy/rules", {"network": name, "from": "web", "to": "db"})
        self.two.wait_network(name)
        self._visit(name, [self.one, self.two], number)
        self.call("DELETE", f"services/{name}%2Fweb")
        self._remove(name)

    def bridge(self, number: int) -> None:
        """bridge network, two containers"""
        name = f"net{number}"
        self.call("POST", "networks", {"name": name, "driver": "bridge"})
        self._visit(name, [self.one, self.one], number)
        self._remove(name)

    def docker(self, number: int) -> None:
        """network through Docker's plugin API, two containers"""
        engine = Engine(self.lab, self.one)
        pool = engine.well("IpamDriver.RequestPool", {"AddressSpace": "meshd"})
        gateway = ipaddress.ip_network(pool["Pool"])[1]
        data = {"AddressSpace": "meshd", "Pool": pool["Pool"], "Gateway": str(gateway)}
        engine.well("NetworkDriver.CreateNetwork", {"NetworkID": engine.network, "IPv4Data": [data]})
        for _ in range(2):
            ids = {"NetworkID": engine.network, "EndpointID": new_id()}
            address = engine.well("IpamDriver.RequestAddress", {"PoolID": pool["PoolID"]})["Address"]
            engine.well("NetworkDriver.CreateEndpoint", {**ids, "Interface": {"Address": address}})
            engine.well("NetworkDriver.Join", {**ids, "SandboxKey": f"/run/docker/netns/{number}"})
            engine.well("NetworkDriver.Leave", ids)
            engine.well("NetworkDriver.DeleteEndpoint", ids)
            released = {"PoolID": pool["PoolID"], "Address": address.partition("/")[0]}
            engine.well("IpamDriver.ReleaseAddress", released)
        engine.well("NetworkDriver.DeleteNetwork", {"NetworkID": engine.network})

    def cni(self, number: int) -> None:
        """overlay network, two containers through CNI"""
        runtime = Runtime(self.one, f"net{number}")
        self.call("POST", "networks", {"name": runtime.name})
        for container in (new_id(), new_id()):
            runtime.add(container, self._spare)
            runtime.delete(container)
        self._remove(runtime.name)

    def endpoint(self, number: int) -> None:
        """endpoint"""
        self._visit(KEPT, [self.one], number)

    def service(self, number: int) -> None:
        """service"""
        service = self.call("POST", "services", {"network": KEPT, "name": f"web{number}", "ports": ["80"]})
        self.call("DELETE", f"services/{service['id']}")

    def rule(self, number: int) -> None:
        """rule"""
        self._add_and_remove("rules", {"from": f"web{number}", "to": "host1", "ports": [str(number + 1)]})

    def isolation(self, number: int) -> None:
        """isolation"""
        self._add_and_remove("isolations", {"select": f"web{number}"})

    def _add_and_remove(self, kind: str, body: dict[str, object]) -> None:
        for entry in self.call("POST", f"policy/{kind}", {"network": KEPT, **body})["entries"]:
            self.call("DELETE", f"policy/entries/{entry['id']}")

    def token(self, _number: int) -> None:
        """join token, on the day of its revocation"""
        self.call("POST", "invitations", {"once": True})
        token = self.call("GET", "tokens")["tokens"][-1]
        self.call("DELETE", f"tokens/{token['id']}")

    def fill_history(self) -> None:
        """Create and remove empty networks until the store's history has reached its limit."""
        for number in range(HISTORY_KEYS):
            self.call("POST", "networks", {"name": f"old{number}"})
            self.call("DELETE", f"networks/old{number}")

    def resident_kb(self) -> list[float]:
        """Return each daemon's resident memory, once it is idle."""
        time.sleep(QUIET_S)
        return [1024 * resident_mb(host.pid, "RssAnon") for host in self.lab.hosts]

    def restart(self) -> None:
        """Start both daemons, after stopping any that runs."""
        for host in self.lab.hosts:
            host.stop()
            host.start()
        for host in self.lab.hosts:
            host.wait_alive(len(self.lab.hosts))

    def compact(self) -> list[float]:
        """Compact the journals and restart the daemons. Return the size of each host's records in kB."""
        sizes = []
        for host in self.lab.hosts:
            host.stop()
            journal = Journal(host.dir / "state")
            store = build_store_from_entries(journal.load(), bytes(32))
            sizes.append(sum(len(encode_item(item)) for item in store.everything()) / 1024)
            journal.compact(store.snapshot())
            journal.close()
            daemon.chown_to_daemon(host.dir / "state")
            shutil.rmtree(host.dir / "run" / "state")  # this copy of the journal would be restored
        self.restart()
        return sizes


ON_DAEMONS = (
    "overlay", "project", "bridge", "docker", "cni", "endpoint", "service", "rule", "isolation", "token",
)  # fmt: skip
WITHOUT_HISTORY = ("bridge", "endpoint", "token")  # the store keeps no earlier versions of their records
IN_MEMORY: dict[str, tuple[str, Callable[[World, int], Awaitable[object]]]] = {
    "client": ("WireGuard client (a host in memory)", churn.client),
    "host": ("replaced host (a host in memory)", churn.host),
}


def slopes(before: list[float], after: list[float], count: int) -> str:
    """Format each host's growth per object."""
    return " ".join(f"{(late - early) / count:6.2f}" for early, late in zip(before, after, strict=True))


def on_daemons(kind: str, count: int) -> None:
    """Print the row of a kind that runs on real daemons."""
    with lab_of(2) as lab:
        site = Site(lab)
        cycle = getattr(site, kind)
        if kind not in WITHOUT_HISTORY:
            site.fill_history()
        cycle(0)  # so that every restart adds the parts that this kind needs
        disk = site.compact()
        started = site.resident_kb()
        for number in range(1, WARM_UP + 1):
            cycle(number)
        warm = site.resident_kb()
        for number in range(WARM_UP + 1, WARM_UP + count + 1):
            cycle(number)
        running = slopes(warm, site.resident_kb(), count)
        site.restart()
        replayed = slopes(started, site.resident_kb(), WARM_UP + count)
        stored = slopes(disk, site.compact(), WARM_UP + count)
        loaded = slopes(started, site.resident_kb(), WARM_UP + count)
        print(f"{cycle.__doc__:<52} {running}   {replayed}   {loaded}   {stored}", flush=True)


async def in_memory(kind: str, count: int) -> None:
    """Print the row of a kind that runs on a host in memory. A second host would share its records."""
    title, cycle = IN_MEMORY[kind]
    world = World(1)
    (host,) = world.hosts
    await made(host)

    async def heap_kb_after(numbers: range) -> float:
        for number in numbers:
            await cycle(world, number)
        host.disk.batches.clear()
        gc.collect()
        return tracemalloc.get_traced_memory()[0] / 1024

    tracemalloc.start()
    warm = await heap_kb_after(range(WARM_UP))
    after = await heap_kb_after(range(WARM_UP, WARM_UP + count))
    tracemalloc.stop()
    print(f"{title:<52} {slopes([warm], [after], count)}", flush=True)


def main() -> None:
    """Print the rows that were asked for, or all."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("kinds", nargs="*", choices=[*ON_DAEMONS, *IN_MEMORY, []])
    parser.add_argument("--count", type=int, default=2_000, help="objects of each kind")
    options = parser.parse_args()
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())  # hosts in memory would log to stdout
    print(f"load of this machine before: {os.getloadavg()[0] / (os.cpu_count() or 1):.1f} a core")
    columns = "   ".join(f"{title:>13}" for title in ("running", "journal", "snapshot", "disk"))
    print(f"{'kB per removed object, on host1 and host2':<52} {columns}")
    for kind in options.kinds or [*ON_DAEMONS, *IN_MEMORY]:
        if kind in IN_MEMORY:
            trio.run(in_memory, kind, options.count)
        else:
            on_daemons(kind, options.count)


if __name__ == "__main__":
    with signals_raised():  # remove the lab even if a signal ends the benchmark
        main()
