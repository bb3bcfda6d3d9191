"""Carries an endpoint's tracked connections to another host, for a guest that migrates.

The new host would otherwise not know who opened them, and a policy would reset them (nftables/forgotten.py).
The entries allow nothing by themselves: the new host's rules still judge each packet.
"""

import itertools

import trio

from meshd.core.plan.elements import IFNAME_BYTES, has_declared_sizes
from meshd.core.plan.rulesets import LearnedKeys, Ruleset
from meshd.features.policy.enforce.connections import BATCH, Connections, pack_port_name, parse_dumped_set
from meshd.features.policy.nftables.tracking import LASTING, SETS
from meshd.system.agent.cluster import Cluster

CARRIED_MAX = 10_000  # per set, because the guest is cut off until they are written

Carried = dict[str, list[tuple[bytes, float]]]
"""By the name of an nftables set: its keys without their bridge port, each with its remaining lifetime."""


class ConnectionHandover:
    """Reads and adds the tracked connections of one bridge port."""

    def __init__(self, cluster: Cluster, tables: Ruleset, connections: Connections) -> None:
        self._cluster = cluster
        self._tables = tables
        self._connections = connections

    async def read(self, port: str) -> Carried:
        """Return a port's connections. Raises KernelError."""
        return await trio.to_thread.run_sync(self._read, pack_port_name(port), abandon_on_cancel=True)

    def _read(self, port: bytes) -> Carried:
        carried = {}
        for name, chunks in self._connections.dump(LASTING).items():
            entries = parse_dumped_set({name: [chunk for chunk in chunks if port in chunk]}, name)
            own = ((key[IFNAME_BYTES:], left_s) for key, left_s in entries if key.startswith(port))
            carried[name] = [*itertools.islice(own, CARRIED_MAX)]
        return carried

    async def add(self, port: str, carried: Carried) -> None:
        """Add connections to a port. Those that another version of meshd tracks differently are skipped."""
        for name in carried.keys() & LASTING:
            entries = ((pack_port_name(port) + key, left_s) for key, left_s in carried[name])
            usable = (entry for entry in entries if has_declared_sizes(SETS[name], entry[0], b""))
            while batch := [*itertools.islice(usable, BATCH)]:
                await self._cluster.reconciler.learn(self._tables, LearnedKeys(name, batch))
