"""The probe frame: how a host sends one through VXLAN, and how the receiver's kernel records it.

The sender builds the VXLAN packet itself and sends it from its VTEP and one of its VXLAN device's source
ports, so the packet meets the same routes, firewalls and tunnel as containers' traffic. The receiver's VXLAN
device decapsulates it. The inner frame goes to a reserved link-local MAC, which no bridge forwards:
containers neither see probes nor can forge them.
"""

import contextlib
import itertools
import socket
from collections.abc import Sequence

from meshd.core.plan import names
from meshd.core.plan.elements import SetSpec
from meshd.core.plan.reserved_numbers import PATH_PROBE
from meshd.core.plan.rulesets import Ruleset
from meshd.model import Address

DESTINATION = bytes.fromhex("0180c200000f")  # a MAC that IEEE 802.1Q reserves, so bridges do not forward it
ETHER_TYPE = bytes.fromhex("88b5")  # the EtherType that IEEE reserves for local experiments
NONCE_BYTES = 5  # the size of a path test's random id, which forms the last bytes of each probe's source MAC
VNI_VALID = 0x08  # VXLAN's I flag (RFC 7348)
# How long a received probe stays in the nftables set; longer than all attempts of one path test.
REMEMBERED_S = 10

_port_rotation = itertools.count()

CHAINS = f"""\
	chain m_probes {{
		type filter hook input priority filter - 10; policy accept;
		ether daddr @m_probed iifname "{names.VXLAN}*" update @m_arrived {{ ether saddr }} drop
	}}"""


def probe_arrival_ruleset() -> Ruleset:
    """Return the nftables rules that add each received probe's source MAC to the nftables set ``arrived``."""
    sets = {
        # This nftables set holds the probes' destination MAC while this host expects probes, and is empty
        # otherwise.
        "probed": SetSpec("bridge", key=("ether_addr",)),
        "arrived": SetSpec("bridge", key=("ether_addr",), learned=True, timeout_s=REMEMBERED_S),
    }
    return Ruleset("probes", sets, {"bridge": CHAINS}, from_records=False)


def with_checksum(data: bytes, offset: int, pseudo_header: bytes = b"") -> bytes:
    """Insert the Internet checksum at ``offset``. The data must have an even length, and zeros there."""
    checksum = -int.from_bytes(pseudo_header + data) % 0xFFFF  # one's complement sums are modulo 0xFFFF
    return data[:offset] + checksum.to_bytes(2) + data[offset + 2 :]


def mac_from_nonce(nonce: bytes) -> bytes:
    """Return the locally administered MAC that carries a probe's nonce."""
    return b"\x02" + nonce


def send(source: str, target: Address, vni: int, nonce: bytes, ports: Sequence[int]) -> None:
    """Send one probe. Raises OSError if this host's routes or firewall refuse it."""
    send_vxlan_frame(source, target, vni, DESTINATION + mac_from_nonce(nonce) + ETHER_TYPE, ports)


def send_vxlan_frame(source: str, target: Address, vni: int, frame: bytes, ports: Sequence[int] = ()) -> None:
    """Send an Ethernet frame in a VXLAN packet. Raises OSError if this host's routes or firewall refuse it.

    Frames take turns among the source ``ports``, so that the previous frame's conntrack entry does not let
    the next one past a new firewall rule.
    """
    header = bytes((VNI_VALID, 0, 0, 0)) + (vni << 8).to_bytes(4, "big")
    major, minor = (int(part, 16) for part in PATH_PROBE.split(":"))
    with socket.socket(socket.AF_INET6 if ":" in source else socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, major << 16 | minor)
        _bind_next_port(sock, source, ports)
        sock.sendto(header + frame, tuple(target))


def _bind_next_port(sock: socket.socket, source: str, ports: Sequence[int]) -> None:
    """Bind to the next free one of ``ports``, or else to an ephemeral port. Raises OSError."""
    for _ in ports:
        with contextlib.suppress(OSError):
            sock.bind((source, ports[next(_port_rotation) % len(ports)]))
            return
    sock.bind((source, 0))
