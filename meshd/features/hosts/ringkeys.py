"""Lists, stores and rotates the ring keys (`meshctl key`). node/ringkeys.py distributes them."""

from collections import Counter
from collections.abc import Collection, Set
from pathlib import Path

import msgspec
import structlog
import trio

from meshd.core.node import Node
from meshd.core.swim.members import State
from meshd.core.wire.keys import Keyring, format_keyring
from meshd.errors import Conflict, StateError, Unavailable
from meshd.model import HostId, Item, Kind, text_first
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.rollout import Rollout
from meshd.system.storage import files
from meshd.system.storage.bootcopy import RunDirStateCopy

log = structlog.get_logger()


class RotateRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/keys/rotate. With ``leave_out``, rotate even if some hosts cannot take a new key."""

    leave_out: bool = False


class ListedKey(msgspec.Struct, frozen=True):
    """One ring key.

    ``state`` is "primary" (this host sends with it), "installed" (about to become primary) or "retired"
    (accepted for one more minute). ``hosts`` is the number of hosts that last sent with it.
    """

    id: str
    state: str
    hosts: int


class KeyringFile:
    """Saves the keyring in state_dir, with a copy in run_dir. One write runs at a time."""

    def __init__(self, state_dir: str, ring: Keyring) -> None:
        self._path = Path(state_dir) / "keyring"
        self._saved = ring
        self._lock = trio.Lock()

    async def save(self, cluster: Cluster) -> None:
        """Save the keyring to disk if it has changed. Raises Unavailable."""
        if cluster.node.sealer.keyring == self._saved and not self._lock.locked():
            return
        async with self._lock:
            ring = cluster.node.sealer.keyring
            if ring == self._saved:
                return
            copy = RunDirStateCopy(Path(cluster.settings.host.run_dir), cluster.me)
            try:
                await trio.to_thread.run_sync(self._write, copy, format_keyring(ring))
            except StateError as error:
                raise Unavailable(f"the ring key cannot be saved: {error.what}", error.hint) from None
            self._saved = ring

    def _write(self, copy: RunDirStateCopy, text: str) -> None:
        copy.save_keyring(text)  # write the copy in run_dir first, because the write to state_dir may fail
        files.write(self._path, text)


def list_keys(cluster: Cluster) -> list[ListedKey]:
    """List the ring keys of this host."""
    ring = cluster.node.sealer.keyring
    sealer = cluster.node.sealer
    alive = [host for host in cluster.alive() if host != cluster.me]
    used = Counter([ring.primary.id, *(sealer.ring_key_of(host) for host in alive)])
    # The newest ring key is listed as "installed" only during a rotation. Otherwise it is also the key that
    # this host sends with, and "primary" overrides "installed".
    states = {cluster.node.ring.key.id: "installed", ring.primary.id: "primary"}
    return [ListedKey(f"{key.id:04x}", states.get(key.id, "retired"), used[key.id]) for key in ring.keys]


async def rotate(cluster: Cluster, ring_file: KeyringFile, request: RotateRequest) -> list[ListedKey]:
    """Give the cluster a new ring key. Raises Conflict if a host could not receive it, or Unavailable."""
    check_up_to_date(cluster.node)
    if not request.leave_out:
        check_members_can_rotate(cluster)
    await create_ring_key(cluster, ring_file)
    return list_keys(cluster)


async def create_ring_key(cluster: Cluster, ring_file: KeyringFile) -> None:
    """Create a new ring key, store it, and then announce it. Raises Unavailable (disk)."""
    record = cluster.node.rotate(cluster.clock.now(), cluster.clock.wall_ms())
    cluster.gossip.pump()
    await ring_file.save(cluster)
    await cluster.writer.commit([record])


async def confirm_ring_key(
    cluster: Cluster, offline: Set[HostId], *more: Item | None, leave_out: bool
) -> Rollout:
    """Wait until all hosts have the records ``more``, and refuse earlier keys' tokens."""
    if leave_out:
        keyless = {member.id for member in cluster.members.values() if not member.facts.key}
        offline = {*offline, *keyless, *_hosts_with_other_operator(cluster)}
    rollout = Rollout(cluster, offline)
    await rollout.confirm([*cluster.store.all(Kind.RING_KEY), *filter(None, more)])
    return rollout


async def rotate_if_exposed(cluster: Cluster, ring_file: KeyringFile) -> None:
    """Rotate the ring key if an expelled host may have received it.

    That is possible if the host that created the key did not yet know of every expulsion.

    Call periodically. Raises Unavailable (disk).
    """
    if cluster.node.ring_key_due(cluster.clock.now()):
        log.info("a new ring key is due: the current key was created before all expelled hosts were known")
        await create_ring_key(cluster, ring_file)


def check_up_to_date(node: Node) -> None:
    """Raise Unavailable if this host has heard of an expulsion, but lacks some of the related records."""
    if not node.ring.can_create_key(node.authority):
        raise Unavailable(
            "this host has not received all records of the latest expulsion yet, or is not admitted",
            "try again in a few seconds; if the host that ran `meshctl expel` is lost, "
            "repeat that command here",
            unchanged=True,
        )


def check_members_can_rotate(cluster: Cluster, without: Collection[HostId] = ()) -> None:
    """Raise Conflict if any member not in ``without`` could not take a new ring key."""
    keyless = sorted(
        cluster.host_name(member.id)
        for member in cluster.members.values()
        if not member.facts.key
        and member.state != State.LEFT
        and member.id not in (*without, *cluster.forgotten)
    )
    if keyless:
        raise Conflict(
            f"{text_first(keyless)} ran a version that cannot receive a new key, and would be left out",
            "upgrade meshd there, or continue without those hosts: --leave-out",
            unchanged=True,
        )
    expelled = without or cluster.node.authority.expelled
    if expelled and (
        distrusting := sorted(map(cluster.host_name, _hosts_with_other_operator(cluster) - {*without}))
    ):
        raise Conflict(
            f"{text_first(distrusting)}: a different operator key is trusted there, "
            "so a new ring key would be rejected",
            f"on each of those hosts: meshctl key trust {cluster.operator.hex()}; or continue without them: "
            "--leave-out",
            unchanged=True,
        )


def _hosts_with_other_operator(cluster: Cluster) -> set[HostId]:
    """Return the live hosts that trust a different operator's key than this host."""
    hosts = {host: cluster.hosts.get(host) for host in cluster.alive()}
    return {host for host, facts in hosts.items() if facts and facts.operator != cluster.operator}
