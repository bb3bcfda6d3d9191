"""Detects another daemon with this host's identity, after a disk was copied with its machine-id.

If a starting host finds that its address differs from the one in its record, it sends a handshake datagram
(HELLO) to the recorded address. If a daemon with the same identity answers, the starting host is the copy,
and takes a new identity. Two such daemons that are already running learn of each other through their records,
and swim/local_member.py decides which one continues.
"""

import os
import socket
from contextlib import suppress
from pathlib import Path

import trio

from meshd import shell
from meshd.config import DATAGRAM_MAX_BYTES, Settings
from meshd.core.swim.events import Cloned
from meshd.core.wire.errors import WireError
from meshd.core.wire.keys import Keyring
from meshd.core.wire.opened import HandshakeCompleted
from meshd.core.wire.seal import Sealer
from meshd.errors import StateError
from meshd.features.hosts.own_record import CLONED
from meshd.model import Address, HostId, Item, MemberFacts, Rank, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.storage import identity

TRIES = 4
# How long to wait for a daemon with the same identity to answer at this host's previous address. It is enough
# for a busy host. A host that has merely changed its address gets no answer, so its start is delayed by
# TRIES * TRY_S.
TRY_S = 0.4


def stored_own_address(record: Item | None, here: Address) -> Address | None:
    """Return the address in this host's stored membership record.

    Returns None if that is still the current address (``here``), if there is no record, or if the host has
    left.
    """
    if record is None or not isinstance(record.body, MemberFacts) or record.version.counter == Rank.LEFT:
        return None
    there = Address.unpack(record.body.address, record.body.port)
    return there if there != here else None


def handle_duplicate(cluster: Cluster, event: Cloned) -> None:
    """Stop this daemon or raise an alarm, because another daemon has the same identity."""
    where = text_ip(event.facts.address)
    state = cluster.settings.host.state_dir
    if event.yields:
        cluster.tasks.spawn(stop_as_duplicate, state, where)
        return
    cluster.alarms.report(
        CLONED(
            f"another daemon with this host's identity runs at {where}: "
            "one disk is a copy of the other; the original resumes allocating addresses a minute after the "
            "copy stops",
            "on the host that is the copy",
            remedy=identity_reset_commands(cluster.settings),
        )
    )


def identity_reset_commands(settings: Settings) -> str:
    """Return the commands that give this host a new identity, even while it has containers."""
    remove = shell.quote_command("rm", "-r", settings.host.state_dir, Path(settings.host.run_dir) / "state")
    return f"systemctl stop meshd; {remove}; systemctl start meshd"


async def stop_as_duplicate(state_dir: str, where: str) -> None:
    """Stop this daemon, because it is a copy of the daemon at the address ``where``.

    At its next start, this daemon gets a new identity.
    """
    identity.mark_as_cloned(Path(state_dir))
    raise StateError(
        f"this host has the same identity as the host at {where}, which was running first: "
        "one disk is a copy of the other; this host's state has been set aside",
        "restart meshd (systemd does so automatically): it will start as a new host",
    )


async def probe_for_duplicate(udp: socket.socket, me: HostId, ring: Keyring, there: Address) -> bool:
    """Return whether a daemon with this host's identity answers at ``there``.

    The answer must match a fresh challenge, so a replayed datagram does not count. ``udp`` is the gossip
    socket, which nothing else reads yet.
    """
    sealer = Sealer(me, os.urandom(16), ring, os.urandom, lambda: 0, lambda _: 0)
    for _ in range(TRIES):
        with suppress(OSError):  # no route counts as no answer
            udp.sendto(sealer.hello(trio.current_time()), tuple(there))
        with trio.move_on_after(TRY_S):
            while True:
                await trio.lowlevel.wait_readable(udp)
                with suppress(OSError, WireError):
                    datagram, source = udp.recvfrom(DATAGRAM_MAX_BYTES + 1)
                    found = sealer.open(datagram, Address(*source[:2]), trio.current_time())
                    if isinstance(found, HandshakeCompleted) and found.host == me:
                        return True
    return False
