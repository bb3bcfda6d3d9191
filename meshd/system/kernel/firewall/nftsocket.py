"""The daemon's connection to nf_tables, which notices when another program has changed the ruleset.

The kernel counts nftables transactions in a number called the generation. This connection predicts the
generation after each of meshd's transactions, so any other value means that another program has committed a
change.
"""

import contextlib
import errno
from collections.abc import Container, Mapping, Sequence
from typing import Any

from meshd.config import NETLINK_BATCH_BYTES
from meshd.core.plan.elements import rewrite_for_older_nft
from meshd.core.plan.kerneloptions import apply_option_fallbacks
from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.firewall import nftelements, nfttool
from meshd.system.kernel.firewall.nftelements import SUBSYSTEM
from meshd.system.kernel.firewall.nftoptions import NftOptionDetector
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.netlink.own_events import OwnEvents

NFT_MSG_NEWTABLE, NFT_MSG_GETTABLE, NFT_MSG_NEWGEN, NFT_MSG_GETGEN = 0, 1, 15, 16
NFTA_TABLE_NAME, NFTA_GEN_ID = 1, 1

_NO_NF_TABLES = (errno.EINVAL, errno.EOPNOTSUPP)


class NftSocket:
    """The connection that all of meshd's tables share. Methods block; use one thread at a time."""

    def __init__(self, own_events: OwnEvents) -> None:
        self._own_events = own_events
        self.options = NftOptionDetector(own_events)
        # The names and families of the wanted tables that restrict others (Ruleset.restricts_others).
        self.restricting: set[tuple[str, str]] = set()
        self._netlink: netlink.Netlink | None = None
        # The value that we expect the kernel's nftables transaction counter to have. Any other value means
        # that another program made a change.
        self._expected: int | None = None
        self._epoch = 0
        self._checked = 0  # the last epoch in which ``check_nft_will_not_crash`` passed

    def close(self) -> None:
        """Close the socket."""
        if self._netlink is not None:
            self._netlink.close()

    def foreign_change_epoch(self) -> int:
        """Return a number that stays the same until another program may have changed the ruleset.

        It also changes when the kernel gains an option, so that tables without that option are replaced.
        """
        generation = self.generation()
        if self.options.refresh() or generation is None or generation != self._expected:
            self._expected = generation
            self._epoch += 1
        return self._epoch

    def foreign_generation(self) -> int | None:
        """Like ``generation``, but the transactions of this connection leave the number unchanged."""
        epoch = self.foreign_change_epoch()
        return None if self._expected is None else epoch

    def generation(self) -> int | None:
        """Return the kernel's counter of nftables transactions, or None if the kernel has no nftables."""
        link = self.link()
        if link is None:
            return None
        (answer,) = link.get([nftelements.pack_request(NFT_MSG_GETGEN)])
        if isinstance(answer, KernelError):
            return None
        return int.from_bytes(
            frames.parse_attributes(answer, nftelements.BODY_BYTES).get(NFTA_GEN_ID, b""), "big"
        )

    def commit(self, messages: Sequence[bytes], *, whole: bool = False) -> list[KernelError]:
        """Send messages as an nftables transaction, and return any errors.

        Messages that exceed NETLINK_BATCH_BYTES are split into several transactions, unless ``whole`` is set.

        A single transaction carries the value that we expect the kernel's transaction counter to have, so its
        success shows that no other program has changed the ruleset. If the kernel rejects that value, the
        transaction is sent again without it.
        """
        link = self.link()
        if link is None or not messages:
            return []
        known = self._expected
        self._expected = None
        whole = whole or sum(map(len, messages)) <= NETLINK_BATCH_BYTES
        if known is not None and whole:
            refused = link.send_transaction(
                messages, nftelements.batch_begin_message(known), nftelements.END, whole=True
            )
            if not refused:
                self._expected = _next_generation(known)
            if not any(error.errno == errno.ERESTART for error in refused):
                return refused
        return link.send_transaction(
            messages, nftelements.batch_begin_message(), nftelements.END, whole=whole
        )

    def add_if_missing(self, messages: Sequence[bytes]) -> list[KernelError]:
        """Add set elements that may all exist already, in one transaction, and return any errors.

        The kernel does not count a transaction without effect. Counting it here would hide another program's
        next change.
        """
        known = self._expected
        refused = self.commit(messages, whole=True)
        if self.generation() == known:
            self._expected = known
        return refused

    def run(self, script: str) -> None:
        """Run an nft(8) script that changes the ruleset, as one transaction. Raises KernelError.

        Statements that this kernel is known to lack are replaced with their fallbacks.
        """
        script = apply_option_fallbacks(script, self.options.missing)
        known = self._expected
        self._expected = None
        nfttool.run(self._own_events, ["-f", "-"], rewrite_for_older_nft(script))
        if known is not None:
            self._expected = _next_generation(known)

    def listing(self, family: str, table: str, *, large_sets: bool) -> list[dict[str, Any]]:
        """Return the items of nft's JSON listing of a table, without elements and counters.

        For `list table`, nft 1.0.6 reads all set elements even if it prints none. With many tracked
        connections that takes seconds, so a table with ``large_sets`` is taken from its family's listing.

        Raises KernelError, or ValueError if nft does not print JSON.
        """
        if large_sets:
            with contextlib.suppress(KernelError, ValueError):
                return [item for item in self._list("ruleset", family) if _table_of(item) == table]
        return self._list("table", family, table)

    def _list(self, *what: str) -> list[dict[str, Any]]:
        return nfttool.parse_json_listing(nfttool.run(self._own_events, ["-j", "-s", "-t", "list", *what]))

    def check_nft_will_not_crash(self) -> None:
        """Raise UnusableNftError if another table would crash nft at the next load. Raises KernelError."""
        epoch = self.foreign_generation()
        if epoch is None or epoch == self._checked:
            return
        if (
            nfttool.sets_crashing_old_nft()
        ):  # the version does not tell, because distributions patch the fault
            nfttool.run(self._own_events, ["-t", "list", "sets"], about="the firewall cannot be listed")
        self._checked = epoch

    def saved(self, kind: str, family: str, table: str, name: str) -> str:
        """Return an nft script that restores a set or map with its elements, if any. Raises KernelError."""
        chunks = self.dump(nftelements.dump_request(family, table, name), ())
        if not any(each for chunk in chunks for each in nftelements.parse(name, chunk)):
            return ""
        return nfttool.run(self._own_events, ["list", kind, family, table, name])

    def tables(self) -> list[tuple[str, str]]:
        """Return the name and family of every table. Raises KernelError."""
        chunks = self.dump(nftelements.pack_request(NFT_MSG_GETTABLE), _NO_NF_TABLES)
        return [
            (frames.parse_string(attrs.get(NFTA_TABLE_NAME)), nftelements.FAMILY_NAMES.get(family, ""))
            for (family, _), attrs in frames.parse(
                chunks, SUBSYSTEM << 8 | NFT_MSG_NEWTABLE, nftelements.NFGENMSG
            )
        ]

    def dump(self, request: bytes, absent: Container[int]) -> list[bytes]:
        """Send a dump request, and return the received buffers. Raises KernelError.

        Return [] if the kernel answers with an errno that is in ``absent``.
        """
        link = self.link()
        return [] if link is None else netlink.dump_or_empty(link, request, absent)

    def link(self) -> netlink.Netlink | None:
        """Return the nfnetlink socket, opening it on first use, or None if the kernel has no nfnetlink."""
        if self._netlink is None:
            try:
                self._netlink = netlink.Netlink(netlink.NETLINK_NETFILTER)
            except OSError as error:
                if error.errno != errno.EPROTONOSUPPORT:
                    raise failures.with_context("nftables", error) from None
            else:
                self._own_events.port(self._netlink.port_id)
        return self._netlink


def _next_generation(generation: int) -> int:
    """Return the next value of the kernel's nftables transaction counter, which skips 0 when it wraps."""
    return (generation + 1) % (1 << 32) or 1


def _table_of(item: Mapping[str, Any]) -> str | None:
    """Return the name of the table that an item of nft's JSON listing is, or belongs to."""
    ((kind, value),) = item.items()
    return value.get("name" if kind == "table" else "table")  # type: ignore[no-any-return]
