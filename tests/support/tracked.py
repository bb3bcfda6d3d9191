"""Reads, fills and ages the sets in which a host tracks connections."""

import ipaddress
import struct
from contextlib import closing, contextmanager
from pathlib import Path

from meshd.core.plan.elements import SetElementKey
from meshd.core.plan.rulesets import ExpiringElement, LearnedKeys
from meshd.features.policy.enforce import connections
from meshd.features.policy.nftables.chains import SETS
from meshd.features.policy.nftables.tracking import HALF_CLOSED, IDLE_S, LASTING
from meshd.system.kernel.firewall.nft import NftTableManager
from meshd.system.kernel.netlink.own_events import OwnEvents
from tests.support.sockets import entered

TABLE = "meshd_policy"
TCP_SETS = (*(name for name in LASTING if name.startswith("open")), *HALF_CLOSED)


@contextmanager
def _table_in(ns):
    with entered(ns), closing(NftTableManager(OwnEvents(), TABLE, SETS)) as table:
        yield table


def entries(ns, sets=TCP_SETS):
    """Return the sets' elements, with the seconds until they expire."""
    with entered(ns):
        dump = connections.Connections(TABLE, Path()).dump(sets)
    return {
        SetElementKey(name, key): left_s
        for name in dump
        for key, left_s in connections.parse_dumped_set(dump, name)
    }


def ports_of(entry):
    """Return the endpoint's and the peer's port."""
    return struct.unpack(">H2xH2x", entry.key[-8:])


def age(ns, seconds):
    """Make all TCP connections seem to have been idle for that much longer."""
    old = {each: ExpiringElement(b"", left_s) for each, left_s in entries(ns).items() if left_s > seconds}
    with _table_in(ns) as table:
        assert table.relearn(old, {each: ExpiringElement(b"", old[each].left_s - seconds) for each in old})


def prefill(ns, name, port, count, idle_s=0):
    """Add connections of ``count`` outside addresses with port 81 of the bridge port ``port``."""
    first = ipaddress.ip_address("100.64.0.0" if name.endswith("4") else "2001:db8:ff::")
    packed = connections.pack_port_name(port)
    ports = struct.pack(">H2xH2x", 81, 40_000)
    with _table_in(ns) as table:
        for start in range(0, count, connections.BATCH):
            peers = (first + number for number in range(start, min(count, start + connections.BATCH)))
            table.learn(
                LearnedKeys(name, [(packed + each.packed + ports, IDLE_S - idle_s) for each in peers])
            )
