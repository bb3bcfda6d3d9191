"""DNS records that an operator adds with `meshctl dns`. All containers in the cluster see them."""

import hashlib
import ipaddress
import re
from typing import Annotated

import msgspec

from meshd.core.state import edits
from meshd.core.state.store import Change
from meshd.errors import BadRequest, NotFound
from meshd.features.dns.zone import DOMAIN
from meshd.model import ID_BYTES, DnsRecord, Item, Kind
from meshd.system.agent.cluster import Cluster

LABEL = re.compile(r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?")
NAME_MAX = 200
"""The longest name, in characters. It leaves room for the cluster's domain within DNS's limit of 253."""


class RecordRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/dns: a name, and an address to add to it."""

    name: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
    address: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]


async def add(cluster: Cluster, request: RecordRequest) -> tuple[str, bool]:
    """Add a DNS record. Return the normalised name, and whether the record is new.

    Raises BadRequest, Unavailable (disk).
    """
    name = parse_name(request.name)
    ip = parse_address(request.address)
    item = cluster.store.get(Kind.RECORD, _record_id(name, ip))
    new = item is None or item.dead
    if new or cluster.may_miss_edits:
        await cluster.writer.commit(
            [_next_record_version(cluster, item, DnsRecord(name=name, ip=ip), dead=False)]
        )
    return name, new


async def remove(cluster: Cluster, said: str, address: str | None = None) -> None:
    """Remove one address of the static DNS name ``said``, or all its addresses if ``address`` is None.

    Raises BadRequest, NotFound, Unavailable (disk).
    """
    name = parse_name(said)
    ip = None if address is None else parse_address(address)
    of_name = [
        (item, item.body)
        for item in cluster.store.live(Kind.RECORD)
        if isinstance(item.body, DnsRecord) and item.body.name == name
    ]
    meant = [
        _next_record_version(cluster, item, body, dead=True)
        for item, body in of_name
        if ip in (None, body.ip)
    ]
    if not meant:
        what = f"the name {name} has no address {address}" if of_name else f"there is no static name {name}"
        raise NotFound(what, "meshctl dns ls lists them")
    await cluster.writer.commit(meant)


def find_tombstones(cluster: Cluster, said: str, address: str | None) -> list[Item]:
    """Return the tombstones of one or all addresses of the static DNS name ``said``. Raises BadRequest."""
    name = parse_name(said)
    ip = None if address is None else parse_address(address)
    return [
        item
        for item in cluster.store.all(Kind.RECORD)
        if item.dead
        and isinstance(body := item.body, DnsRecord)
        and body.name == name
        and ip in (None, body.ip)
    ]


def parse_name(text: str) -> str:
    """Validate a name, and return it in lower case without the cluster's domain. Raises BadRequest."""
    name = text.lower().rstrip(".").removesuffix(f".{DOMAIN}")
    if len(name) > NAME_MAX or not all(map(LABEL.fullmatch, name.split("."))):
        raise BadRequest(
            f"name: {text[:80]!r} is not a valid host name",
            f"labels of 1 to 63 letters, digits, '-' and '_', joined by dots, {NAME_MAX} in all",
        )
    return name


def parse_address(text: str) -> bytes:
    """Parse an address and return it packed. Raises BadRequest."""
    try:
        return ipaddress.ip_address(text).packed
    except ValueError:
        raise BadRequest(f"address: {text[:80]!r} is neither an IPv4 nor an IPv6 address") from None


def _record_id(name: str, ip: bytes) -> bytes:
    return hashlib.blake2b(ip + name.encode(), digest_size=ID_BYTES, person=b"meshd record").digest()


def _next_record_version(cluster: Cluster, before: Item | None, record: DnsRecord, *, dead: bool) -> Item:
    version = edits.edit_version(before, cluster.me, cluster.clock.wall_ms())
    return edits.with_version_history(
        before, Item(Kind.RECORD, _record_id(record.name, record.ip), version, record, dead)
    )


class StaticNames(dict[str, tuple[bytes, ...]]):
    """The addresses of each name that an operator has added."""

    def follow(self, change: Change) -> None:
        """Update this mapping after a static DNS record was added or removed."""
        record = getattr(change.item or change.before, "body", None)
        if isinstance(record, DnsRecord):
            others = tuple(ip for ip in self.pop(record.name, ()) if ip != record.ip)
            if ips := others if change.body is None else (*others, record.ip):
                self[record.name] = ips
