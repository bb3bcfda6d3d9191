"""Ids, addresses, and the bounded field types that records and messages share."""

import functools
import ipaddress
from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple, Protocol, TypeVar

import msgspec

from meshd.model.formatting import text_ip

T = TypeVar("T")

ID_BYTES = 16
"""The length of the ids of hosts, sessions, networks, endpoints and grants."""

HostId = bytes
SessionId = bytes
NetworkId = bytes
EndpointId = bytes

Id16 = Annotated[bytes, msgspec.Meta(min_length=ID_BYTES, max_length=ID_BYTES)]
PackedIp = Annotated[bytes, msgspec.Meta(min_length=4, max_length=16)]
Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=63)]
Short = Annotated[str, msgspec.Meta(max_length=255)]
U64 = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]  # msgspec checks bounds as signed 64 bit
U32 = Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]
U16 = Annotated[int, msgspec.Meta(ge=0, le=65535)]
Mac = Annotated[bytes, msgspec.Meta(min_length=6, max_length=6)]
IfName = Annotated[str, msgspec.Meta(min_length=1, max_length=15)]
Signature = Annotated[bytes, msgspec.Meta(max_length=64)]
PublicKey = Annotated[bytes, msgspec.Meta(max_length=32)]
# Who signed a record, and the signature (wire/proofs.py).
Proof = Annotated[bytes, msgspec.Meta(max_length=128)]
SEEN_MAX = 128
# The versions that an operator's edit builds on, as (incarnation, counter, writer). See state/edits.py.
Seen = Annotated[
    tuple[tuple[U64, U64, Annotated[bytes, msgspec.Meta(max_length=ID_BYTES)]], ...],
    msgspec.Meta(max_length=SEEN_MAX),
]


class Rng(Protocol):
    """The part of random.Random that the core uses; always passed in, so that a run can be replayed."""

    def random(self) -> float:
        """Return a float in [0, 1)."""

    def randrange(self, start: int, stop: int | None = None, /) -> int:
        """Return an int in [start, stop)."""

    def choice(self, seq: Sequence[T], /) -> T:
        """Return one element."""

    def sample(self, population: Sequence[T], k: int) -> list[T]:
        """Return k distinct elements."""


# Size of the caches for packing and unpacking host addresses, which happens for every datagram and in every
# housekeeping round. With more members than this, a loop over all of them finds none in the cache.
ADDRESSES_KEPT = 32_768


@functools.lru_cache(ADDRESSES_KEPT)
def _packed(host: str) -> bytes:
    return ipaddress.ip_address(host).packed


class Address(NamedTuple):
    """A UDP or TCP address of the underlay: numeric host (v4 or v6) and port."""

    host: str
    port: int

    @property
    def packed(self) -> bytes:
        """The host as 4 or 16 network-order bytes."""
        return _packed(self.host)

    @classmethod
    @functools.lru_cache(ADDRESSES_KEPT)
    def unpack(cls, packed: bytes, port: int) -> "Address":
        """Make an address from 4 or 16 bytes and a port. Raises ValueError for another length."""
        return cls(text_ip(packed), port)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Extensible(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Base class of record bodies, which newer versions may extend."""

    # Trailing fields that a newer meshd version wrote and this version does not know, in order.
    # msgspec.structs.replace preserves them; a newly built record body has none.
    rest: tuple[Any, ...] = ()
