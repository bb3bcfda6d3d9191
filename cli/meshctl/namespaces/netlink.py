"""The few rtnetlink messages that meshctl needs.

They are packed by hand, because importing pyroute2 would take longer than the rest of the command. Each call
sends one message and waits for the kernel's reply.

The layouts are in linux/netlink.h, linux/if_link.h, linux/if_addr.h, linux/rtnetlink.h and linux/fib_rules.h.
Everything except addresses is in host byte order.
"""

import ipaddress
import os
import socket
import struct
import sys
from collections.abc import Iterator
from errno import ENODEV
from typing import Any, NamedTuple

from meshctl.errors import Failed

NLMSG_ERROR, NLMSG_DONE = 2, 3
NLM_F_REQUEST, NLM_F_ACK, NLM_F_DUMP = 0x1, 0x4, 0x300
NLM_F_REPLACE, NLM_F_EXCL, NLM_F_CREATE = 0x100, 0x200, 0x400
NLM_F_ACK_TLVS = 0x200  # on an NLMSG_ERROR
NLMSGERR_ATTR_MSG = 1
SOL_NETLINK, NETLINK_CAP_ACK, NETLINK_EXT_ACK = 270, 10, 11
NLA_F_NESTED = 0x8000
NLA_TYPE_MASK = 0x3FFF

RTM_NEWLINK, RTM_GETLINK, RTM_NEWADDR, RTM_GETADDR, RTM_NEWROUTE, RTM_GETROUTE = 16, 18, 20, 22, 24, 26
RTM_NEWRULE, RTM_DELRULE = 32, 33
IFLA_ADDRESS, IFLA_IFNAME, IFLA_MTU, IFLA_AF_SPEC, IFLA_NET_NS_FD = 1, 3, 4, 26, 28
IFLA_MASTER, IFLA_LINKINFO, IFLA_INFO_KIND, IFLA_IFALIAS, IFLA_ALT_IFNAME = 10, 18, 1, 20, 53
IFNAMSIZ = 16
IFLA_INET6_ADDR_GEN_MODE, ADDR_GEN_NONE = 8, 1
IFF_UP = 0x1
IFA_ADDRESS, IFA_LOCAL, IFA_FLAGS, IFA_F_NODAD = 1, 2, 8, 0x02
IFA_F_UNSTABLE = 0x61  # temporary, deprecated, tentative; the first means "secondary" for IPv4
RTA_DST, RTA_OIF, RTA_GATEWAY, RTA_PRIORITY, RTA_PREFSRC, RTA_TABLE = 1, 4, 5, 6, 7, 15
FRA_SRC, FRA_PRIORITY, FRA_SUPPRESS_PREFIXLEN, FRA_TABLE, FRA_IP_PROTO, FRA_SPORT_RANGE = 2, 6, 14, 15, 22, 23
FRA_DST, FRA_DPORT_RANGE, FIB_RULE_FIND_SADDR = 1, 24, 0x10000
FR_ACT_TO_TBL = 1
RT_TABLE_MAIN, RTPROT_STATIC, RTN_UNICAST = 254, 4, 1
RT_SCOPE_UNIVERSE, RT_SCOPE_LINK = 0, 253

HEADER = struct.Struct("=IHHII")  # nlmsghdr: length, type, flags, sequence, port
IFINFO = struct.Struct("=BxHiII")  # ifinfomsg: family, type, index, flags, change
IFADDR = struct.Struct("=BBBBI")  # ifaddrmsg: family, prefix length, flags, scope, index
# rtmsg: family, dst len, src len, tos, table, protocol, scope, type, flags
RTMSG = struct.Struct("=BBBBBBBBI")
ATTRIBUTE = struct.Struct("=HH")  # nlattr: length, type
ANSWER_MAX_BYTES = 64 * 1024  # a link with all its attributes is about 2 KiB


class KernelRefused(Failed):
    """The kernel refused a message. ``errno`` is positive."""

    def __init__(self, what: str, errno: int, words: str) -> None:
        words = words or os.strerror(errno)
        super().__init__(f"{what}: {words[:1].lower()}{words[1:].rstrip('.')}")
        self.errno = errno


class Link(NamedTuple):
    """A link's ifindex and MAC."""

    ifindex: int
    mac: bytes  # 6 bytes, or b"" if the link has no MAC


class DefaultRoute(NamedTuple):
    """A default route: its link's ifindex and its metric."""

    ifindex: int
    metric: int


class Interface(NamedTuple):
    """A network interface."""

    name: str
    kind: str  # "" for hardware
    master: int  # the ifindex of its bridge or bond, or 0
    mac: bytes = b""
    alias: str = ""


class Address(NamedTuple):
    """An IP address and the ifindex of its link."""

    at: ipaddress.IPv4Interface | ipaddress.IPv6Interface
    ifindex: int
    stable: bool  # not temporary, deprecated or tentative


class Netlink:
    """A netlink socket. It acts on the network namespace of the thread that created it."""

    def __init__(self) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC
        self.socket = socket.socket(socket.AF_NETLINK, kind, socket.NETLINK_ROUTE)
        self.socket.bind((0, 0))
        self.socket.setsockopt(SOL_NETLINK, NETLINK_EXT_ACK, 1)
        self.socket.setsockopt(SOL_NETLINK, NETLINK_CAP_ACK, 1)
        self.sequence = 0

    def __enter__(self) -> "Netlink":
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def link(self, name: str) -> Link | None:
        """Return the link with this name or alternative name, or None."""
        which = IFLA_IFNAME if len(name.encode()) < IFNAMSIZ else IFLA_ALT_IFNAME
        body = IFINFO.pack(socket.AF_UNSPEC, 0, 0, 0, 0) + _attribute(which, name.encode() + b"\0")
        try:
            (answer,) = self._ask(f"{name} cannot be looked up", RTM_GETLINK, body)
        except KernelRefused as error:
            if error.errno == ENODEV:
                return None
            raise
        return Link(IFINFO.unpack_from(answer)[2], _attributes(answer[IFINFO.size :]).get(IFLA_ADDRESS, b""))

    def move(self, what: str, index: int, namespace_fd: int, name: str) -> None:
        """Move a link into another namespace and rename it.

        If the name is taken there, the call fails, but the kernel may already have moved the link.
        """
        self._set(what, index, _u32(IFLA_NET_NS_FD, namespace_fd) + _name(name))

    def rename(self, what: str, index: int, name: str) -> None:
        """Rename a link that is down."""
        self._set(what, index, _name(name))

    def set_mtu(self, what: str, index: int, mtu: int) -> None:
        """Set a link's MTU in bytes."""
        self._set(what, index, _u32(IFLA_MTU, mtu))

    def no_link_local(self, what: str, index: int) -> None:
        """Keep the kernel from giving the link an IPv6 link-local address (ip link set addrgenmode none)."""
        mode = _attribute(IFLA_INET6_ADDR_GEN_MODE, bytes([ADDR_GEN_NONE]))
        family = _attribute(socket.AF_INET6 | NLA_F_NESTED, mode)
        self._set(what, index, _attribute(IFLA_AF_SPEC | NLA_F_NESTED, family))

    def up(self, what: str, index: int) -> None:
        """Set a link up."""
        self._set(what, index, b"", IFF_UP)

    def add_address(self, what: str, index: int, cidr: str) -> None:
        """Add an address, such as 10.1.0.2/20, unless the link already has it.

        IPv6 addresses skip duplicate address detection and are usable at once, because meshd never assigns an
        address twice.
        """
        interface = ipaddress.ip_interface(cidr)
        family, packed = _family(interface.version), interface.ip.packed
        body = IFADDR.pack(family, interface.network.prefixlen, 0, RT_SCOPE_UNIVERSE, index)
        body += _attribute(IFA_LOCAL, packed) + _attribute(IFA_ADDRESS, packed)
        if family == socket.AF_INET6:
            body += _u32(IFA_FLAGS, IFA_F_NODAD)
        self._ask(what, RTM_NEWADDR, body, NLM_F_CREATE | NLM_F_REPLACE)

    def default_routes(self, what: str, version: int) -> list[DefaultRoute]:
        """Return the default routes of the main table."""
        body = RTMSG.pack(_family(version), 0, 0, 0, RT_TABLE_MAIN, 0, 0, 0, 0)
        found: list[DefaultRoute] = []
        for answer in self._ask(what, RTM_GETROUTE, body, NLM_F_DUMP):
            _, length, _, _, table, _, _, kind, _ = RTMSG.unpack_from(answer)
            if not length and table == RT_TABLE_MAIN and kind == RTN_UNICAST:
                attributes = _attributes(answer[RTMSG.size :])
                found.append(DefaultRoute(*(_number(attributes.get(k)) for k in (RTA_OIF, RTA_PRIORITY))))
        return found

    def add_route(
        self,
        what: str,
        index: int,
        destination: str,
        via: str | None,
        metric: int | None = None,
        table: int = 0,
    ) -> None:
        """Add a route to ``table``, or to the main table. ``destination`` is a CIDR or "default".

        Raises KernelRefused with EEXIST if the route exists.
        """
        if destination == "default":
            destination = "0.0.0.0/0" if via is None or ":" not in via else "::/0"
        network = ipaddress.ip_network(destination)
        scope = RT_SCOPE_LINK if via is None and network.version == 4 else RT_SCOPE_UNIVERSE
        family = _family(network.version)
        body = RTMSG.pack(
            family, network.prefixlen, 0, 0, RT_TABLE_MAIN, RTPROT_STATIC, scope, RTN_UNICAST, 0
        )
        if network.prefixlen:
            body += _attribute(RTA_DST, network.network_address.packed)
        if via is not None:
            body += _attribute(RTA_GATEWAY, ipaddress.ip_address(via).packed)
        body += _u32(RTA_OIF, index)
        if metric is not None:
            body += _u32(RTA_PRIORITY, metric)
        if table:
            body += _u32(RTA_TABLE, table)
        self._ask(what, RTM_NEWROUTE, body, NLM_F_CREATE | NLM_F_EXCL)

    def add_rule(self, what: str, version: int, rule: dict[str, Any]) -> None:
        """Add a policy routing rule, in the format of meshd/plan/source_routing.py.

        Raises KernelRefused with EEXIST if the rule exists.
        """
        attributes = b""
        if source := rule.get("source", ""):
            attributes += _attribute(FRA_SRC, ipaddress.ip_address(source).packed)
        if rule.get("protocol"):
            attributes += _attribute(FRA_IP_PROTO, bytes((rule["protocol"],)))
        if rule.get("ports"):
            attributes += _attribute(FRA_SPORT_RANGE, struct.pack("=HH", *rule["ports"]))
        if rule.get("specific"):
            attributes += _u32(FRA_SUPPRESS_PREFIXLEN, 0)
        if resolver := rule.get("resolver", ""):
            attributes += _attribute(FRA_DST, ipaddress.ip_address(resolver).packed)
            attributes += _attribute(FRA_DPORT_RANGE, struct.pack("=HH", 53, 53))
        bits = 32 if version == 4 else 128
        head = _rule(version, rule, bits if source else 0, bits if resolver else 0)
        self._ask(what, RTM_NEWRULE, head + attributes, NLM_F_CREATE | NLM_F_EXCL)

    def delete_rule(self, what: str, version: int, rule: dict[str, Any]) -> None:
        """Delete a rule with this priority and table. Raises KernelRefused with ENOENT if there is none."""
        self._ask(what, RTM_DELRULE, _rule(version, rule, 0))

    def interfaces(self) -> dict[int, Interface]:
        """Return all links by ifindex."""
        found: dict[int, Interface] = {}
        body = IFINFO.pack(socket.AF_UNSPEC, 0, 0, 0, 0)
        for answer in self._ask("the interfaces cannot be read", RTM_GETLINK, body, NLM_F_DUMP):
            attributes = _attributes(answer[IFINFO.size :])
            kind = _attributes(attributes.get(IFLA_LINKINFO, b"")).get(IFLA_INFO_KIND, b"")
            name, master = _text(attributes[IFLA_IFNAME]), _number(attributes.get(IFLA_MASTER))
            mac, alias = attributes.get(IFLA_ADDRESS, b""), _text(attributes.get(IFLA_IFALIAS, b""))
            found[IFINFO.unpack_from(answer)[2]] = Interface(name, _text(kind), master, mac, alias)
        return found

    def addresses(self) -> list[Address]:
        """Return all addresses except those with link scope."""
        found: list[Address] = []
        body = IFADDR.pack(0, 0, 0, 0, 0)
        for answer in self._ask("the addresses cannot be read", RTM_GETADDR, body, NLM_F_DUMP):
            family, length, flags, scope, index = IFADDR.unpack_from(answer)
            attributes = _attributes(answer[IFADDR.size :])
            flags = _number(attributes.get(IFA_FLAGS, bytes([flags])))
            ip = attributes.get(IFA_LOCAL) or attributes.get(IFA_ADDRESS)
            if ip and scope != RT_SCOPE_LINK:
                stable = family == socket.AF_INET or not flags & IFA_F_UNSTABLE
                found.append(Address(ipaddress.ip_interface((ip, length)), index, stable))
        return found

    def source(self, destination: str, index: int = 0) -> str | None:
        """Return the source address that the kernel would use for ``destination``, without sending a packet.

        ``index`` restricts the lookup to one link. Returns None if there is no route, or if the destination
        is this host.
        """
        to = ipaddress.ip_address(destination)
        body = RTMSG.pack(_family(to.version), to.max_prefixlen, 0, 0, 0, 0, 0, 0, 0)
        body += _attribute(RTA_DST, to.packed) + (_u32(RTA_OIF, index) if index else b"")
        try:
            (answer,) = self._ask(f"the route to {to} cannot be read", RTM_GETROUTE, body)
        except KernelRefused:
            return None
        source = _attributes(answer[RTMSG.size :]).get(RTA_PREFSRC)
        if source is None or RTMSG.unpack_from(answer)[7] != RTN_UNICAST:
            return None
        return str(ipaddress.ip_address(source))

    def _set(self, what: str, index: int, attributes: bytes, flags: int = 0) -> None:
        self._ask(what, RTM_NEWLINK, IFINFO.pack(socket.AF_UNSPEC, 0, index, flags, flags) + attributes)

    def _ask(self, what: str, kind: int, body: bytes, flags: int = 0) -> list[bytes]:
        """Send one message and return the reply bodies. Raises KernelRefused, prefixed with ``what``."""
        self.sequence += 1
        flags |= NLM_F_REQUEST | (0 if flags == NLM_F_DUMP else NLM_F_ACK)
        self.socket.send(HEADER.pack(HEADER.size + len(body), kind, flags, self.sequence, 0) + body)
        answers: list[bytes] = []
        while True:
            for answered, answer_flags, sequence, payload in _messages(self.socket.recv(ANSWER_MAX_BYTES)):
                if sequence != self.sequence:
                    continue
                if answered not in (NLMSG_DONE, NLMSG_ERROR):
                    answers.append(payload)
                    continue
                code = -int.from_bytes(payload[:4], sys.byteorder, signed=True)
                if code:
                    words = _kernel_words(answer_flags, payload) if answered == NLMSG_ERROR else ""
                    raise KernelRefused(what, code, words)
                return answers


def _kernel_words(flags: int, payload: bytes) -> str:
    """Return the extended acknowledgement's text, or ""."""
    if not flags & NLM_F_ACK_TLVS:
        return ""
    return _text(_attributes(payload[4 + HEADER.size :]).get(NLMSGERR_ATTR_MSG, b""))


def _rule(version: int, rule: dict[str, Any], source_length: int, resolver_length: int = 0) -> bytes:
    flags = FIB_RULE_FIND_SADDR if resolver_length else 0
    body = RTMSG.pack(_family(version), resolver_length, source_length, 0, 0, 0, 0, FR_ACT_TO_TBL, flags)
    return body + _u32(FRA_PRIORITY, rule["priority"]) + _u32(FRA_TABLE, rule["table"])


def _family(version: int) -> int:
    return socket.AF_INET if version == 4 else socket.AF_INET6


def _attribute(kind: int, payload: bytes) -> bytes:
    return ATTRIBUTE.pack(ATTRIBUTE.size + len(payload), kind) + payload + b"\0" * (-len(payload) % 4)


def _u32(kind: int, value: int) -> bytes:
    return _attribute(kind, struct.pack("=I", value))


def _name(name: str) -> bytes:
    return _attribute(IFLA_IFNAME, name.encode() + b"\0")


def _number(payload: bytes | None) -> int:
    return int.from_bytes(payload or b"", sys.byteorder)


def _text(payload: bytes) -> str:
    return payload.rstrip(b"\0").decode(errors="replace")


def _attributes(data: bytes) -> dict[int, bytes]:
    found = {}
    while len(data) >= ATTRIBUTE.size:
        length, kind = ATTRIBUTE.unpack_from(data)
        if length < ATTRIBUTE.size:
            break
        found[kind & NLA_TYPE_MASK] = data[ATTRIBUTE.size : length]
        data = data[length + (-length % 4) :]
    return found


def _messages(data: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    while len(data) >= HEADER.size:
        length, kind, flags, sequence, _ = HEADER.unpack_from(data)
        if length < HEADER.size:
            return
        yield kind, flags, sequence, data[HEADER.size : length]
        data = data[length + (-length % 4) :]
