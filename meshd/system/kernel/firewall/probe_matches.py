"""Builds the nft matches that select the packets for packetwatch.py to trace. No I/O."""

from meshd.model import text_ip

PROBE_PORT = 9  # the daemon sends its UDP probes to the discard port (RFC 863)


def match_vxlan_probes(source: bytes, target: bytes, vxlan_port: int, udp_port: int = 0) -> list[str]:
    """Return nft matches for VXLAN packets that carry probes from ``source`` to ``target`` (packed IPs).

    They match pings, TCP packets with SYN or RST, and datagrams to or from ``udp_port``. The last match in
    the list is for the daemon's own probes, which go to PROBE_PORT.
    """
    v4 = len(source) == 4
    inner = 8 * (8 + 8 + 14)  # the UDP, VXLAN and Ethernet headers, in bits
    protocol, addresses, payload = (
        (inner + 72, inner + 96, inner + 160) if v4 else (inner + 48, inner + 64, inner + 320)
    )
    size = 8 * len(source)
    ends = f"@th,{addresses},{size} 0x{source.hex()} @th,{addresses + size},{size} 0x{target.hex()}"
    return [
        f"udp dport {vxlan_port} {ends} @th,{protocol},8 {number}{more}"
        for number, more in (
            (1, f" @th,{payload},8 & 0xf7 == 0") if v4 else (58, f" @th,{payload},8 & 0xfe == 0x80"),
            (6, f" @th,{payload + 104},8 & 6 != 0"),
            *((17, f" @th,{at},16 {udp_port}") for at in (payload, payload + 16) if udp_port),
            (17, f" @th,{payload + 16},16 {PROBE_PORT}"),
        )
    ]


def match_plain_probes(
    source: bytes, target: bytes, port: int = 0, *, answer: bool = False, udp: bool = False
) -> list[str]:
    """Return nft matches for a container's probes, or for their answers, without encapsulation.

    If ``port`` is 0, the probes are pings. Otherwise they are TCP connection attempts to ``port``, or UDP
    datagrams if ``udp`` is true. An empty ``target`` matches any destination, because a masqueraded probe's
    answer is addressed to the host.
    """
    ip, icmp = ("ip", "icmp") if len(source) == 4 else ("ip6", "icmpv6")
    ends = f"{ip} saddr {text_ip(source)}" + (f" {ip} daddr {text_ip(target)}" if target else "")
    if udp:
        return [f"{ends} udp {'sport' if answer else 'dport'} {port}"]
    if port:
        return [f"{ends} tcp {'sport' if answer else 'dport'} {port} tcp flags & (syn | rst) != 0"]
    return [f"{ends} {icmp} type {'echo-reply' if answer else 'echo-request'}"]


def match_neighbour_discovery(address: bytes) -> list[str]:
    """Return nft matches for the ARP or neighbour discovery requests from an address, and their answers."""
    at = text_ip(address)
    if len(address) == 4:
        return [f"arp operation request arp saddr ip {at}", f"arp operation reply arp daddr ip {at}"]
    return [
        f"ip6 saddr {at} icmpv6 type nd-neighbor-solicit",
        f"ip6 daddr {at} icmpv6 type nd-neighbor-advert",
    ]


def match_peer_neighbour_discovery(peer: str) -> list[str]:
    """Return nft matches for the ARP packets or neighbour advertisements that are exchanged with a peer."""
    if ":" in peer:
        return [f"ip6 {end} {peer} icmpv6 type nd-neighbor-advert" for end in ("saddr", "daddr")]
    return [f"arp {end} ip {peer}" for end in ("saddr", "daddr")]


def match_udp_between_hosts(peer: str, port: int, *, sent: bool) -> str:
    """Return an nft match for UDP packets between this host and ``peer``, to the destination ``port``.

    It matches outgoing packets if ``sent`` is true, and incoming packets otherwise.
    """
    return f"{_match_peer_address(peer, sent=sent)} udp dport {port}"


def match_udp_from_port(peer: str, port: int) -> str:
    """Return an nft match for the UDP packets that this host sends to ``peer`` from its own ``port``."""
    return f"{_match_peer_address(peer, sent=True)} udp sport {port}"


def match_syns_to(peer: str, port: int, *, sent: bool) -> str:
    """Return an nft match for TCP connection attempts to ``port`` on the host ``peer``.

    It matches this host's SYNs if ``sent`` is true, and the peer's replies (SYN or RST) otherwise.
    """
    return (
        f"{_match_peer_address(peer, sent=sent)} tcp {'dport' if sent else 'sport'} "
        f"{port} tcp flags & (syn | rst) != 0"
    )


def match_syns_from(peer: str, port: int) -> str:
    """Return an nft match for the SYNs that the host ``peer`` sends to this host's TCP ``port``."""
    return f"{_match_peer_address(peer, sent=False)} tcp dport {port} tcp flags & syn != 0"


def match_client_acks(client: str, server: str, port: int) -> str:
    """Return an nft match for the packets that a TCP client sends once the server has accepted it."""
    ends = f"{_match_peer_address(client, sent=False)} {_match_peer_address(server, sent=True)}"
    return f"{ends} tcp dport {port} tcp flags & (syn | rst | ack) == ack"


def _match_peer_address(peer: str, *, sent: bool) -> str:
    return f"{'ip6' if ':' in peer else 'ip'} {'daddr' if sent else 'saddr'} {peer}"
