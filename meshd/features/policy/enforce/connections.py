"""Keeps a copy of the tracked connections outside nftables, so that they survive `nft flush ruleset`.

The copy consists of dumps of the sets, and of the rules' log of the entries that they have added and deleted
since. Neither is parsed until it is needed. A dump can miss entries while the set changes, which is why the
previous one is kept too.

The log has about 450 bytes for each connection, even for one that has ended, so it is kept compressed. That
is cheaper than more frequent dumps, in which the kernel also visits the entries that it has yet to free.
"""

import contextlib
import errno
import threading
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path

import msgspec
import structlog

from meshd.core.plan import elements, names
from meshd.core.plan.elements import PREFIX, DynamicElementStats, Elements, SetElementKey, Value
from meshd.core.plan.reserved_numbers import CONNECTION_LOG_GROUP
from meshd.errors import KernelError
from meshd.features.policy.nftables.chains import SETS
from meshd.features.policy.nftables.reusedports import is_ended_tcp_entry
from meshd.features.policy.nftables.tables import bridge_port_of_element
from meshd.features.policy.nftables.templates import FAMILY, IN
from meshd.features.policy.nftables.tracking import LASTING
from meshd.system.kernel import failures, interfaces
from meshd.system.kernel.firewall import nflog, nftelements
from meshd.system.kernel.netlink import netlink

log = structlog.get_logger()

LOG_BYTES = 8 << 20  # a log of this size asks for a new dump; at three times the size it stops growing
# The most connections of endpoints that are not isolated to restore. Loading them delays the repair.
RESTORED_OPEN_MAX = 20_000

_PORTED = {*elements.PROTOCOLS.values()}
_IPV6_FRAGMENT = 44


class DumpWithLog(msgspec.Struct, array_like=True):
    """A dump of the sets, and the log from just before that dump until the next one."""

    dump: dict[str, list[bytes]] = {}
    log: list[bytes] = []  # the start of the log, as a stopping daemon has saved it
    compressed: list[bytes] = []  # the rest of the log
    compressed_from: int = 0  # the size of that rest before compression

    @property
    def log_bytes(self) -> int:
        """The size of the whole log, without compression."""
        return sum(map(len, self.log)) + self.compressed_from

    def record(self, chunks: Iterable[bytes]) -> None:
        """Add buffers to the log. Discard those that exceed its limit."""
        compressor = zlib.compressobj(zlib.Z_BEST_SPEED)
        parts = []
        limit = 3 * LOG_BYTES - sum(map(len, self.log))
        for chunk in chunks:
            if self.compressed_from < limit:
                self.compressed_from += len(chunk)
                parts.append(compressor.compress(chunk))
        if parts:
            self.compressed.append(b"".join([*parts, compressor.flush()]))

    def iter_log_buffers(self) -> Iterator[bytes]:
        """Yield the log's buffers, oldest first."""
        yield from self.log
        for block in self.compressed:
            with contextlib.suppress(zlib.error):  # a damaged file must not prevent the repair of the rules
                yield zlib.decompress(block)


class Connections:
    """The copy of this host's tracked connections. Methods block, and may be called from any thread."""

    def __init__(self, table: str, path: Path) -> None:
        self._table = table
        self._path = path  # holds the copy while no daemon runs
        self._lock = threading.Lock()
        self._log: nflog.PacketLog | None = None
        self._periods = [DumpWithLog()]

    @property
    def has_unread_log(self) -> bool:
        """Whether ``listen`` has anything to do. Does not block."""
        return self._log is None or not self._log.is_empty()

    @property
    def needs_dump(self) -> bool:
        """Whether the log has grown to LOG_BYTES since the last dump. Does not block."""
        return self._periods[-1].log_bytes >= LOG_BYTES

    def listen(self) -> None:
        """Take in what the rules have logged."""
        with self._lock:
            if self._log is None:
                with contextlib.suppress(OSError, msgspec.MsgspecError):
                    saved = msgspec.msgpack.decode(self._path.read_bytes(), type=list[DumpWithLog])
                    self._periods = saved or self._periods
                try:
                    self._log = nflog.PacketLog(CONNECTION_LOG_GROUP)
                except KernelError as error:
                    log.debug("new connections cannot be followed", error=error.what)
                    return
            self._periods[-1].record(self._log.take())

    def refresh(self) -> dict[str, list[bytes]]:
        """Dump the sets, and return the dump. Raises KernelError."""
        self.listen()
        dump = self.dump(LASTING)
        with self._lock:
            if dump:  # otherwise the table is missing, and the copy is about to be needed
                self._periods = [self._periods[-1], DumpWithLog(dump)]
        self.save()
        return dump

    def save(self, *, compressed: bool = True) -> None:
        """Write the copy to its file, for the next daemon. Release 0.2.1807 ignores a compressed log."""
        self.listen()
        with self._lock, contextlib.suppress(OSError):
            periods = self._periods
            if not compressed:
                periods = [DumpWithLog(each.dump, [*each.iter_log_buffers()]) for each in periods]
            draft = self._path.with_suffix(".new")
            draft.touch(0o600)
            draft.write_bytes(msgspec.msgpack.encode(periods))
            draft.replace(self._path)

    def close(self) -> None:
        """Stop following new connections, and forget those in memory."""
        with self._lock:
            if self._log is not None:
                self._log.close()
            self._log, self._periods = None, [DumpWithLog()]

    def dump(self, sets: Iterable[str]) -> dict[str, list[bytes]]:
        """Dump sets, for ``parse_dumped_elements``. Missing sets are left out. Raises KernelError."""
        found: dict[str, list[bytes]] = {}
        with failures.as_kernel_error("the tracked connections"):
            link = netlink.Netlink(netlink.NETLINK_NETFILTER)
        with contextlib.closing(link):
            for name in sets:
                chunks: list[bytes] = []
                try:
                    link.dump_once(
                        nftelements.dump_request(FAMILY, self._table, PREFIX + name), chunks.append
                    )
                except KernelError as error:
                    if error.errno != errno.ENOENT:
                        raise
                else:
                    found[name] = chunks
        return found

    def starting(self, read: Callable[[str], Elements], isolated: Collection[str]) -> Elements:
        """Return the learned elements that a new table starts with, besides those of the table it replaces.

        ``read`` reads a set of that table. ``isolated`` are the bridge ports of the isolated endpoints.
        """
        self.listen()
        if read("tracking"):
            return {}
        ports = {*bridge_port_names_by_index().values()}
        found = {SetElementKey("legacy", each.key): b"" for each in read("watched")}
        found |= {SetElementKey("unsure", elements.encode(("ifname",), [name])): b"" for name in ports}
        with self._lock:
            periods = [*self._periods]
        room = RESTORED_OPEN_MAX
        for entry in reversed(_replay_connection_log(periods) if ports else {}):
            if (name := bridge_port_of_element(entry)) in isolated:
                found[entry] = b""
            elif name in ports and room:
                found[entry], room = b"", room - 1
        return found


def bridge_port_names_by_index() -> dict[int, str]:
    """Return the names of the endpoints' bridge ports that exist in the kernel, by interface index."""
    return {
        index: name for index, name in interfaces.names_by_ifindex().items() if name.startswith(names.VETH)
    }


def parse_dumped_elements(
    dump: Mapping[str, Iterable[bytes]],
) -> Iterator[tuple[SetElementKey, DynamicElementStats]]:
    """Yield the elements in a dump of sets, with their remaining lifetime."""
    for name, chunks in dump.items():
        for chunk in chunks:
            yield from nftelements.parse_counters_and_expiry(name, chunk)


def _replay_connection_log(periods: Iterable[DumpWithLog]) -> dict[SetElementKey, None]:
    """Return the entries that the sets held last, oldest first."""
    found: dict[SetElementKey, None] = {}

    def add(entry: SetElementKey) -> None:
        kind, _, rest = entry.set.partition("_")
        back = f"out{rest[-1]}" if rest.startswith(IN) else f"{IN}{rest[-1]}"
        if kind != "others":  # pings may run in both directions at once
            found.pop(SetElementKey(f"{kind}_{back}", entry.key), None)
        found[entry] = None

    devices = bridge_port_names_by_index()
    for period in periods:
        for entry, usage in parse_dumped_elements({name: period.dump.get(name, ()) for name in LASTING}):
            if elements.has_declared_sizes(SETS[entry.set], entry.key, b"") and not is_ended_tcp_entry(
                entry, usage
            ):
                add(entry)
        for logged in nflog.parse(period.iter_log_buffers()):
            if (change := _parse_logged_change(logged, devices)) is None:
                continue
            if change[0] == "+":
                add(change[1])
            else:
                found.pop(change[1], None)
    return found


def _parse_logged_change(
    logged: nflog.LoggedPacket, devices: Mapping[int, str]
) -> tuple[str, SetElementKey] | None:
    """Return "+" or "-" and the entry that a logged packet has added or deleted. None if it is not ours."""
    words = logged.prefix.split()
    packet = logged.packet
    if len(words) != 3 or words[1] not in LASTING or len(packet) < (20 if words[1][-1] == "4" else 41):
        return None
    sign, name, way = words
    if name.endswith("4"):
        protocol = packet[9]
        ends = (packet[12:16], packet[16:20])
        at = 4 * (packet[0] & 0xF)
    else:
        protocol, at = (packet[40], 48) if packet[6] == _IPV6_FRAGMENT else (packet[6], 40)
        ends = packet[8:24], packet[24:40]
    ports = (packet[at : at + 2], packet[at + 2 : at + 4]) if protocol in _PORTED else (bytes(2), bytes(2))
    device = devices.get(logged.out_ifindex if way == IN else logged.in_ifindex)
    if device is None or len(ports[1]) != 2:
        return None
    peer, own = (0, 1) if way == IN else (1, 0)
    fields: list[Value] = [device, ends[peer], ports[own], ports[peer]]
    if name.startswith("others"):
        fields.insert(2, protocol)
    return sign, SetElementKey(name, elements.encode(SETS[name].key, fields))
