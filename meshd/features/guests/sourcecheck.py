"""Builds the classic BPF program that admits only a guest's own frames from its tap. No I/O.

The firewall checks the same addresses, but another program can flush it. This program runs in a tc filter,
which a flush does not affect. A load beyond the end of a frame ends the program without a match.
"""

from collections.abc import Sequence

from meshd.core.plan.barrier import Field, bpf_instruction, if_all
from meshd.core.plan.firewall_elements import LINK_LOCAL, link_local_from_mac

_DESTINATION, _SOURCE, _ETHERTYPE = 0, 6, 12
_ARP_SENDER_MAC, _ARP_SENDER, _IPV4_SOURCE, _IPV6_SOURCE, _ADVERTISED_TARGET = 22, 28, 26, 22, 62
_IPV4, _ARP, _IPV6 = ((_ETHERTYPE, bytes.fromhex(each)) for each in ("0800", "0806", "86dd"))
_NEXT_HEADER, _EXTENSION_HEADERS = 20, (0, 43, 60)
_ADVERTISEMENT = (_IPV6, (_NEXT_HEADER, bytes([58])), (54, bytes([136])))  # ICMPv6, neighbour advertisement
_BRIDGE_GROUP = bytes.fromhex("0180c200")  # frames to these addresses reach the host without the bridge
_EUI64_AT, _EUI64 = 11, b"\xff\xfe"  # in an IPv6 address that is derived from a MAC

_SKIP, _RETURN = 0x05, 0x06


def own_frames_program(mac: bytes, ips: Sequence[bytes], *, forwards: bool) -> bytes:
    """Return the program that matches ARP and IP frames from ``mac`` and the packed addresses ``ips``.

    A guest that ``forwards`` may send packets from any IP address, but may claim only its own.
    """
    ipv4 = [bytes(4), *(ip for ip in ips if len(ip) == 4)]
    ipv6 = [bytes(16), LINK_LOCAL, *(ip for ip in ips if len(ip) == 16)]

    def require_ipv6(condition: Sequence[Field], offset: int) -> list[bytes]:
        derived = [*condition, (offset, LINK_LOCAL), (offset + _EUI64_AT, _EUI64)]
        return _require(condition, offset, ipv6) + _require(derived, offset, [link_local_from_mac(mac)])

    code = [
        *_require([], _SOURCE, [mac]),
        *_require([(_DESTINATION, _BRIDGE_GROUP)], _DESTINATION, []),
        *_require([], _ETHERTYPE, [kind for _, kind in (_IPV4, _IPV6, _ARP)]),
        *_require([_ARP], _ARP_SENDER_MAC, [mac]),
        *_require([_ARP], _ARP_SENDER, ipv4),
        *require_ipv6(_ADVERTISEMENT, _ADVERTISED_TARGET),
    ]
    for header in _EXTENSION_HEADERS:  # these could hide an advertisement, which must have this hop limit
        code += _require([_IPV6, (_NEXT_HEADER, bytes([header, 255]))], _DESTINATION, [])
    if not forwards:
        code += _require([_IPV4], _IPV4_SOURCE, ipv4) + require_ipv6([_IPV6], _IPV6_SOURCE)
    return b"".join([*code, bpf_instruction(_RETURN, 0xFFFF_FFFF)])


def _require(condition: Sequence[Field], offset: int, prefixes: Sequence[bytes]) -> list[bytes]:
    """Return code that refuses a frame that meets ``condition``, unless it has a prefix at ``offset``."""
    code = [bpf_instruction(_RETURN, 0)]  # built from the end, so that the distance to it is known
    for prefix in prefixes:
        code[:0] = if_all([(offset, prefix)], bpf_instruction(_SKIP, len(code)))
    return [*if_all(condition, bpf_instruction(_SKIP, 1)), bpf_instruction(_SKIP, len(code)), *code]
