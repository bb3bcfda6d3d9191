"""Manages our nftables tables: nft(8) creates them as a whole, and netlink changes their set elements.

To recognise its rules, even after a restart, the daemon "seals" them. It adds an empty chain whose name holds
two hashes: one of the ruleset text, and one of nft's listing of the result. As long as the listing has that
hash, the rules are unchanged. The hash excludes handles, counters and elements; elements are compared
individually. The tables are read again only when the ruleset's generation shows that another program has
committed a change.
"""

import errno
import hashlib
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from meshd.config import NETLINK_BATCH_BYTES
from meshd.errors import KernelError
from meshd.kernel.firewall import nftelements, nfttool
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.netlink.own_events import Echoes
from meshd.plan import names
from meshd.plan.elements import PREFIX, PROTOCOLS, SETS, Element, Elements, key_fields
from meshd.plan.firewall import script

__all__ = ["NFT_MSG_NEWGEN", "SUBSYSTEM", "UNKNOWN", "Firewall"]

UNKNOWN = "# our tables, not as meshd set them"
"""The text reported for tables that were modified, or created from a text that this process has not seen."""

SUBSYSTEM = nftelements.SUBSYSTEM
NFT_MSG_NEWTABLE, NFT_MSG_GETTABLE, NFT_MSG_NEWGEN, NFT_MSG_GETGEN = 0, 1, 15, 16
NFTA_TABLE_NAME, NFTA_GEN_ID = 1, 1

_NAMES = {number: name for name, number in nftelements.FAMILIES.items()}
_SEAL = re.compile(PREFIX + r"seal_([0-9a-f]{16})_([0-9a-f]{16})\Z")
_FAST_PATH = "_fast"
"""The suffix of a table that earlier versions leave behind when they are killed.

That table forwards packets past the bridge using stale ifindexes, so it is deleted when their rules are
replaced.
"""
_NEVER_ASKED = (errno.EINVAL, errno.EOPNOTSUPP)  # no nf_tables in this kernel


class Elsewhere(NamedTuple):
    """A port on this host that another cluster's daemon publishes or uses for VXLAN."""

    # The name of that cluster's tables.
    table: str
    # The IP protocol number.
    protocol: int
    families: tuple[int, ...]
    # The packed address, or None for all addresses of ``families``.
    address: bytes | None
    port: int


_ANOTHERS = re.compile(rf"{names.MARK}(-\d+)?\Z")
_PUBLISHED = (("publish4", 4), ("publish6", 6), ("everywhere4", 4), ("everywhere6", 6))


class Firewall:
    """The tables named ``table`` in one namespace, in every family.

    Methods block; use one thread at a time.
    """

    def __init__(self, echoes: Echoes, table: str = names.MARK) -> None:
        self._echoes = echoes
        self._table = table
        self._declared = re.compile(rf"^\s*(?:add\s+)?table\s+(\w+)\s+{table}(?=\s)", re.MULTILINE)
        self._netlink: netlink.Netlink | None = None
        self._text = ""
        self._elements: Elements = {}
        # The ruleset generation at which _text and _elements were known to match the kernel.
        self._generation: int | None = None

    def close(self) -> None:
        """Close the socket."""
        if self._netlink is not None:
            self._netlink.close()

    def current(self, candidate: str = "") -> tuple[str, Elements]:
        """Return the text that the tables were created from, and their elements. Raises KernelError.

        The text is "" if there are no tables. It is UNKNOWN if the rules were modified, or were created
        neither by this process nor from ``candidate``.
        """
        generation = self.generation()
        if generation is not None and generation == self._generation:
            return self._text, dict(self._elements)
        families = self._families()
        if not families:
            self._text, self._elements = "", {}
        else:
            listing, seal = self._listing(families)
            texts = {_hash(text): text for text in (self._text, candidate) if text}
            if seal is None or seal[1] != listing or seal[0] not in texts:
                self._generation = None
                return UNKNOWN, {}
            self._text, self._elements = texts[seal[0]], self.held()
        # The text and the elements are consistent only if nothing was committed while they were read.
        self._generation = generation if self.generation() == generation else None
        return self._text, dict(self._elements)

    def held(self) -> Elements:
        """Return the elements of our existing sets, even if the rules are unknown. Raises KernelError."""
        families = self._families()
        sets = [name for name, spec in SETS.items() if spec.family in families and not spec.learned]
        return self._read(self._table, sets)

    def learned(self, name: str) -> Elements:
        """Return the elements that the rules have added to a set. Raises KernelError."""
        return self._read(self._table, [name])

    def unlearn(self, elements: Iterable[Element]) -> None:
        """Delete elements that the rules have added. Errors are ignored: they mean that the table is gone."""
        messages, link = nftelements.delete(self._table, dict.fromkeys(elements, b"")), self._socket()
        if messages and link is not None:
            self._commit(link, messages)

    def set(self, text: str, elements: Mapping[Element, bytes] | None = None) -> bool:
        """Replace the tables with ``text`` and ``elements`` in one transaction. An empty text deletes them.

        Return False if the tables already matched. Raises KernelError, leaving the old tables in place.
        """
        elements = dict(elements or {})
        if self.current(text) == (text, elements):
            return False
        self._replace(text, elements)
        return True

    @property
    def elements(self) -> Mapping[Element, bytes]:
        """The cached contents of our sets."""
        return self._elements

    def change(self, puts: Mapping[Element, bytes], deletes: Mapping[Element, bytes]) -> None:
        """Add and delete elements in one transaction.

        If the kernel refuses because another program changed the tables, they are recreated. Raises
        KernelError if that fails too.
        """
        have = self._elements
        gone = {key: b"" for key in deletes if key in have}
        gone |= {key: b"" for key, data in puts.items() if have.get(key, data) != data}
        new = {key: data for key, data in puts.items() if have.get(key) != data}
        messages = [*nftelements.delete(self._table, gone), *nftelements.put(self._table, new)]
        link = self._socket()
        if not messages or link is None:
            return
        refused = self._commit(link, messages)
        for key in gone:
            del have[key]
        have.update(new)
        # The tables are known to be gone; the comparison that this error triggers recreates them.
        if refused and not self._text:
            raise KernelError("the firewall's tables are gone", errno=errno.ENOENT, words=refused[0].words)
        if refused:
            self._replace(self._text, have)

    def run(self, script: str) -> None:
        """Run an nft(8) script that does not change these tables. Raises KernelError."""
        before = self._generation
        nfttool.run(self._echoes, ["-f", "-"], script)
        self._note_generation(before, commits=1)

    def tables(self) -> list[str]:
        """Return the names of all tables. Raises KernelError."""
        return [name for name, _ in self._tables()]

    def has(self, family: str, table: str) -> bool:
        """Return whether a table exists. Raises KernelError."""
        return (table, family) in self._tables()

    def _commit(self, link: netlink.Netlink, messages: Sequence[bytes]) -> list[KernelError]:
        """Commit a transaction, and return its errors.

        The transaction states the generation that it expects. As long as no other program commits, the next
        generation is therefore known without a query.
        """
        known, self._generation = self._generation, None
        # A larger batch would become several transactions.
        if known is not None and sum(map(len, messages)) <= NETLINK_BATCH_BYTES:
            refused = link.atomically(messages, nftelements.begin(known), nftelements.end())
            if not refused:
                self._generation = (known + 1) % (1 << 32) or 1
            if not any(error.errno == errno.ERESTART for error in refused):
                return refused
        return link.atomically(messages, nftelements.begin(), nftelements.end())

    def _note_generation(self, before: int | None, *, commits: int) -> None:
        """Keep the cached state valid only if ours were the only commits since generation ``before``."""
        now = self.generation()
        alone = before is not None and now is not None and (now - before) % (1 << 32) == commits
        self._generation = now if alone else None

    def generation(self) -> int | None:
        """Return the ruleset's generation, or None where the kernel has no nftables."""
        link = self._socket()
        if link is None:
            return None
        request = frames.request(SUBSYSTEM << 8 | NFT_MSG_GETGEN, 0, nftelements.head())
        (answer,) = link.get([request])
        if isinstance(answer, KernelError):
            return None
        said = frames.attributes(answer, nftelements.BODY_BYTES, len(answer))
        return int.from_bytes(said.get(NFTA_GEN_ID, b""), "big")

    def _replace(self, text: str, elements: Elements) -> None:
        before, self._generation = self.generation(), None
        families = dict.fromkeys([*self._families(), *self._declared.findall(text)])
        # Each table is added first, so that deleting it cannot fail. All of this is one transaction, so there
        # is no moment without tables.
        clear = "".join(
            f"table {family} {self._table}\ndelete table {family} {self._table}\n" for family in families
        )
        if self.has("netdev", self._table + _FAST_PATH):
            clear += f"delete table netdev {self._table}{_FAST_PATH}\n"
        nfttool.run(self._echoes, ["-f", "-"], clear + script(text, elements, self._table))
        self._text, self._elements = "", {}
        families = dict.fromkeys(self._families())
        if families:
            listing, _ = self._listing([*families])
            seal = f"{PREFIX}seal_{_hash(text)}_{listing}"
            nfttool.run(self._echoes, ["-f", "-"], f"add chain {next(iter(families))} {self._table} {seal}\n")
        self._text, self._elements = text, elements
        self._note_generation(before, commits=2 if families else 1)

    def _socket(self) -> netlink.Netlink | None:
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

    def elsewhere(self) -> list[Elsewhere]:
        """Return the ports that other clusters' daemons publish or use for VXLAN here. Raises KernelError."""
        found: list[Elsewhere] = []
        others = {name for name, family in self._tables() if family == "inet" and _ANOTHERS.match(name)}
        for table in sorted(others - {self._table}):
            found.append(Elsewhere(table, PROTOCOLS["udp"], (4, 6), None, names.vxlan_port(table)))
            for name, family in _PUBLISHED:
                for of in self._read(table, [name]):
                    *address, protocol, port = key_fields(of)
                    at = address[0] if address else None
                    found.append(Elsewhere(table, protocol[0], (family,), at, int.from_bytes(port, "big")))
        return found

    def _families(self) -> list[str]:
        found = [family for name, family in self._tables() if name == self._table]
        return sorted(found, key=lambda family: (family != "inet", family))

    def _tables(self) -> list[tuple[str, str]]:
        """Return name and family of every table."""
        link = self._socket()
        if link is None:
            return []
        request = frames.request(SUBSYSTEM << 8 | NFT_MSG_GETTABLE, 0, nftelements.head())
        try:
            chunks = link.dump(request)
        except KernelError as error:
            if error.errno in _NEVER_ASKED:
                return []
            raise
        found: list[tuple[str, str]] = []
        for chunk in chunks:
            for kind, _, start, end in frames.split(chunk):
                name = frames.attributes(chunk, start + nftelements.BODY_BYTES, end).get(NFTA_TABLE_NAME, b"")
                if kind == SUBSYSTEM << 8 | NFT_MSG_NEWTABLE:
                    family = _NAMES.get(chunk[start + frames.HEADER_BYTES], "")
                    found.append((name.rstrip(b"\0").decode(errors="replace"), family))
        return found

    def _listing(self, families: list[str]) -> tuple[str, tuple[str, str] | None]:
        """Return the hash of the tables' listing without elements, and the seal's two hashes or None."""
        seal: tuple[str, str] | None = None
        kept: list[Any] = []
        for family in families:
            output = nfttool.run(self._echoes, ["-j", "-s", "-t", "list", "table", family, self._table])
            try:
                items = nfttool.listed(output)
            except ValueError:
                return _hash(output), None  # unparsable, so these are not the tables that we created
            for item in items:
                ((kind, value),) = item.items()
                match = _SEAL.match(value.get("name", "")) if kind == "chain" else None
                if match and seal is None:
                    seal = (match[1], match[2])
                elif kind != "metainfo":
                    kept.append(
                        (kind, {key: part for key, part in value.items() if key not in ("handle", "elem")})
                    )
        return _hash(json.dumps(kept, sort_keys=True)), seal

    def _read(self, table: str, sets: Sequence[str]) -> Elements:
        """Return the elements of those ``sets`` that exist. Earlier versions' names lack the prefix."""
        link = self._socket()
        found: Elements = {}
        if link is None:
            return found
        for name in sets:
            for prefix in (PREFIX, ""):
                try:
                    chunks = link.dump(nftelements.dump_request(table, name, prefix))
                except KernelError as error:
                    if error.errno != errno.ENOENT:
                        raise
                else:
                    found.update(each for chunk in chunks for each in nftelements.parse(name, chunk))
                    break
        return found


def _hash(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()
