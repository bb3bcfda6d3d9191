"""The daemon's connection to nf_tables, which notices when another program has changed the ruleset.

Every transaction increments the ruleset's generation. The connection predicts the generation that its own
transactions lead to, so any other value means that another program has committed a change.
"""

import errno
from collections.abc import Sequence

from meshd.config import NETLINK_BATCH_BYTES
from meshd.errors import KernelError
from meshd.kernel.firewall import nftelements, nfttool
from meshd.kernel.firewall.nftelements import SUBSYSTEM
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.netlink.own_events import OwnEvents

NFT_MSG_NEWTABLE, NFT_MSG_GETTABLE, NFT_MSG_NEWGEN, NFT_MSG_GETGEN = 0, 1, 15, 16
NFTA_TABLE_NAME, NFTA_GEN_ID = 1, 1

_FAMILY_NAMES = {number: name for name, number in nftelements.FAMILIES.items()}
_NO_NF_TABLES = (errno.EINVAL, errno.EOPNOTSUPP)


def fits_one_batch(messages: Sequence[bytes]) -> bool:
    """Return whether ``NftSocket.commit`` sends these messages as a single transaction."""
    return sum(map(len, messages)) <= NETLINK_BATCH_BYTES


class NftSocket:
    """The connection that all of meshd's tables share. Methods block; use one thread at a time."""

    def __init__(self, echoes: OwnEvents) -> None:
        self._echoes = echoes
        self._netlink: netlink.Netlink | None = None
        # The ruleset generation that we predict. Any other value means that another program made a change.
        self._expected: int | None = None
        self._epoch = 0

    def close(self) -> None:
        """Close the socket."""
        if self._netlink is not None:
            self._netlink.close()

    def epoch(self) -> int:
        """Return a number that stays the same until another program may have changed the ruleset."""
        generation = self.generation()
        if generation is None or generation != self._expected:
            self._expected = generation
            self._epoch += 1
        return self._epoch

    def generation(self) -> int | None:
        """Return the ruleset's generation, or None where the kernel has no nftables."""
        link = self.link()
        if link is None:
            return None
        (answer,) = link.get([frames.request(SUBSYSTEM << 8 | NFT_MSG_GETGEN, 0, nftelements.head())])
        if isinstance(answer, KernelError):
            return None
        attributes = frames.attributes(answer, nftelements.BODY_BYTES, len(answer))
        return int.from_bytes(attributes.get(NFTA_GEN_ID, b""), "big")

    def commit(self, messages: Sequence[bytes]) -> list[KernelError]:
        """Commit a transaction, and return its errors. See also ``fits_one_batch``.

        The transaction states the expected generation, so the next generation is known without a query.
        """
        link = self.link()
        if link is None or not messages:
            return []
        known, self._expected = self._expected, None
        if known is not None and fits_one_batch(messages):
            refused = link.atomically(messages, nftelements.begin(known), nftelements.end())
            if not refused:
                self._expected = _after(known)
            if not any(error.errno == errno.ERESTART for error in refused):
                return refused
        return link.atomically(messages, nftelements.begin(), nftelements.end())

    def run(self, script: str) -> None:
        """Run an nft(8) script that changes the ruleset, as one transaction. Raises KernelError."""
        known, self._expected = self._expected, None
        nfttool.run(self._echoes, ["-f", "-"], script)
        if known is not None:
            self._expected = _after(known)

    def listing(self, family: str, table: str) -> str:
        """Return nft's JSON listing of a table, without elements and counters. Raises KernelError."""
        return nfttool.run(self._echoes, ["-j", "-s", "-t", "list", "table", family, table])

    def tables(self) -> list[tuple[str, str]]:
        """Return the name and family of every table. Raises KernelError."""
        try:
            chunks = self.dump(frames.request(SUBSYSTEM << 8 | NFT_MSG_GETTABLE, 0, nftelements.head()))
        except KernelError as error:
            if error.errno in _NO_NF_TABLES:
                return []
            raise
        found: list[tuple[str, str]] = []
        for chunk in chunks:
            for kind, _, start, end in frames.split(chunk):
                name = frames.attributes(chunk, start + nftelements.BODY_BYTES, end).get(NFTA_TABLE_NAME, b"")
                if kind == SUBSYSTEM << 8 | NFT_MSG_NEWTABLE:
                    family = _FAMILY_NAMES.get(chunk[start + frames.HEADER_BYTES], "")
                    found.append((name.rstrip(b"\0").decode(errors="replace"), family))
        return found

    def dump(self, request: bytes) -> list[bytes]:
        """Send a dump request, and return the received buffers. Raises KernelError."""
        link = self.link()
        return [] if link is None else link.dump(request)

    def link(self) -> netlink.Netlink | None:
        """Return the nfnetlink socket, opening it on first use, or None if the kernel has no nfnetlink."""
        if self._netlink is None:
            try:
                self._netlink = netlink.Netlink(netlink.NETLINK_NETFILTER)
            except OSError as error:
                if error.errno != errno.EPROTONOSUPPORT:
                    raise KernelError("nftables", errno=error.errno or 0, words=str(error)) from None
            else:
                self._echoes.port(self._netlink.port_id)
        return self._netlink


def _after(generation: int) -> int:
    """Return the next generation. The kernel skips 0."""
    return (generation + 1) % (1 << 32) or 1
