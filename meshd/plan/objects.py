"""The kernel objects that meshd programs, as values. Desired state (plan/desired.py) and a dump (kernel/actual.py) are
both a ``Kernel``; plan/changes/diff.py compares them.

Devices are named, not numbered, since a device that is made anew has another ifindex. Rows are not tracked by the
garbage collector (``gc=False``: see model.py)."""

from typing import Literal

import msgspec

from meshd.plan.elements import Element

Where = Literal["self", "master"]
"""An FDB row is the VXLAN device's own (``self``: MAC -> VTEP) or the bridge's (``master``: MAC -> port)."""


class Port(msgspec.Struct, frozen=True):
    """Bridge port flags (IFLA_BRPORT_*). Defaults are a container's port."""

    learning: bool = False
    flood: bool = False
    mcast_flood: bool = True
    bcast_flood: bool = True
    neigh_suppress: bool = False
    hairpin: bool = False  # frames go back by the port that they came from
    isolated: bool = False  # exchanges no frame with other isolated ports
    locked: bool = False  # takes only frames whose source has a row that leads to this port


class Vxlan(msgspec.Struct, frozen=True):
    """What identifies a VXLAN device: changing any of it means making the device anew. ``local`` is packed."""

    vni: int
    local: bytes
    port: int


LinkKind = Literal["bridge", "vxlan", "veth", "macvlan", "ipvlan"]
CONTAINER_DEVICE_KINDS = ("macvlan", "ipvlan")
ATTACHED_KINDS = ("veth", *CONTAINER_DEVICE_KINDS)
"""Devices that only an endpoint's attach makes: a missing one is a finding, not something to create."""


class Link(msgspec.Struct, frozen=True):
    """A device. ``alias`` carries our mark; ``mac`` has 6 bytes.

    A ``veth`` is the host's end of a local endpoint's pair. Only attach makes it, since only attach can put the other
    end into the container. With ``peer`` both ends are here and ours, and it is made like any other device.

    A ``macvlan`` or ``ipvlan`` is in the container, whose business its settings are: only that it exists is compared.
    With ``parent`` it is the host's own (--host-access) and made like any other device. ``mode``: as ip-link(8) calls
    it.

    ``narrow``: answers ARP for its own addresses alone, and takes answers that come another way (arp_ignore 1,
    arp_announce 2, rp_filter 2). ``localnet``: packets from 127.0.0.0/8 may be routed to it (route_localnet), for
    ports published on the loopback address. ``mtu`` 0: not compared; an operator's bridge follows its ports."""

    name: str
    kind: LinkKind
    alias: str
    mtu: int
    mac: bytes | None = None
    master: str | None = None
    port: Port | None = None
    vxlan: Vxlan | None = None
    up: bool = True
    peer: str | None = None
    narrow: bool = False
    localnet: bool = False
    accept_local: bool = False  # routes packets with one of the host's addresses as source (chain uplink)
    netfilter: bool = False  # a bridge passes its packets to br_netfilter, whatever the sysctls say
    parent: str | None = None
    mode: str | None = None


def container_device(name: str, kind: LinkKind, alias: str) -> Link:
    """Say that an endpoint's macvlan or ipvlan device is there, in whichever namespace."""
    return Link(name, kind, alias, mtu=0)


def made_by_attach(link: Link) -> bool:
    """Tell whether only attach can make the device. A missing one is reported, not made."""
    return link.kind in ATTACHED_KINDS and not link.peer and not link.parent


class FarEnd(msgspec.Struct, frozen=True):
    """An endpoint's interface in its container. ``name``: what the container calls it. ``up``: it and the host's end are.
    ``ips``: its addresses. ``link``: the ifindex here of that end, or of a macvlan's parent."""

    name: str
    up: bool
    ips: tuple[str, ...]
    mac: bytes
    link: int


class Addr(msgspec.Struct, frozen=True, order=True, gc=False):
    """An address on one of our bridges, or on the host's own device on a network. ``ip`` packed, ``prefix`` bits."""

    dev: str
    ip: bytes
    prefix: int


class Route(msgspec.Struct, frozen=True, order=True, gc=False):
    """The route to one address (``ip``, packed) by a device of the host's own, with packets from ``source``
    (packed). ``prefix``: bits of a subnet, 0 for the address alone. ``table``: 0 for the main one."""

    dev: str
    ip: bytes
    source: bytes
    prefix: int = 0
    table: int = 0
    via: bytes = b""  # a packed gateway; such a route is on an ipvlan's parent and has no ``source``
    metric: int = 0  # with ``via``: the cluster's VXLAN port, which tells it from another cluster's routes


class FdbKey(msgspec.Struct, frozen=True, order=True, gc=False):
    """What an FDB row is filed under. ``to``: the packed VTEP of a BROADCAST row, of which each host has one; else
    b""."""

    dev: str
    mac: bytes
    where: Where
    to: bytes = b""


BROADCAST = bytes(6)
"""The MAC of a VXLAN device's rows for frames that are for all: a copy goes to each (head-end replication)."""


class FdbTarget(msgspec.Struct, frozen=True, gc=False):
    """Where an FDB row leads: ``dst``, a packed VTEP address, or just the device. ``nhid``: a nexthop, only in
    rows of earlier versions. ``local``: the row of a local endpoint. It is static (NUD_NOARP): PERMANENT would
    make the MAC the bridge's own."""

    nhid: int | None = None
    dst: bytes | None = None
    local: bool = False


class NeighKey(msgspec.Struct, frozen=True, order=True, gc=False):
    """A neighbour on a bridge: what neigh_suppress answers ARP and ND with. ``ip`` packed."""

    dev: str
    ip: bytes


FORWARD_ACCEPTS = 2
"""In a forward chain: an accept for packets from our bridges and the host's own devices, and one for packets to them."""


class ForwardChain(msgspec.Struct, frozen=True, order=True):
    """A chain of somebody else's through which forwarded packets go."""

    family: str
    table: str
    chain: str

    def __str__(self) -> str:
        return f"{self.family} {self.table} {self.chain}"


class ForwardState(msgspec.Struct, frozen=True):
    """``shut``: the chain drops our packets unless our accepts are there. ``accepts``: how many of ours there are;
    FORWARD_ACCEPTS are right."""

    shut: bool
    accepts: int


class Kernel(msgspec.Struct):
    """All that is ours in one namespace's kernel, by kind (changes/kinds.py). Where a key says all, its value is None."""

    links: dict[str, Link] = {}
    addrs: dict[Addr, None] = {}
    routes: dict[Route, None] = {}
    nexthops: dict[int, None] = {}  # earlier versions'; none is wanted
    fdb: dict[FdbKey, FdbTarget] = {}
    neigh: dict[NeighKey, bytes] = {}
    elements: dict[Element, bytes] = {}
    forward_chains: dict[
        ForwardChain, ForwardState
    ] = {}  # others' chains: what is wanted of them follows from what they are
    firewall: str = ""  # the text of our tables with empty sets, as rendered; "" when absent


class Finding(msgspec.Struct, frozen=True):
    """One line of ``meshctl diff``. ``what``: the object in the words of ip(8) or bridge(8)."""

    object: str
    what: str
    why: str


class Dump(msgspec.Struct):
    """What a dump found. ``ours`` is compared. ``foreign`` is on our devices without our mark: it is reported,
    never touched. ``devices``: all, ifindex -> name."""

    ours: Kernel
    foreign: list[Finding] = []
    devices: dict[int, str] = {}
