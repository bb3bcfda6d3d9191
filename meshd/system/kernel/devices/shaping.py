"""Packs a rate limit on a device: the token bucket of sch_tbf(8).

Layout: linux/rtnetlink.h (tcmsg), linux/pkt_sched.h (tc_tbf_qopt, tc_ratespec). The burst is given in bytes
(TCA_TBF_BURST), so the kernel needs no rate table."""

import struct

from meshd.system.kernel.firewall.tcfilters import RTM_NEWQDISC, TCA_KIND, TCA_OPTIONS, TCMSG
from meshd.system.kernel.netlink import frames

SHAPING_BURST_S = 0.01  # by default, the burst is the amount of data that the rate allows in this time
SHAPING_LATENCY_S = 0.025  # packets that would queue for longer are dropped

TC_H_ROOT = 0xFFFFFFFF
TCA_TBF_PARMS, TCA_TBF_RATE64, TCA_TBF_BURST = 1, 4, 6
LINKLAYER_ETHERNET = 1
INDEX_AT = frames.HEADER_BYTES + 4
"""The offset in the packed request at which the caller inserts the ifindex."""
# The minimum burst. GSO packets can be this large, and a packet that exceeds the burst is never sent.
MTU_BYTES = 65535
U32_MAX = 2**32 - 1

_RATE = struct.Struct("=BBHhHI")  # cell log, link layer, overhead, cell align, mpu, bytes/s
_QOPT = struct.Struct("=12s12sIII")  # rate, peak rate, limit (bytes), buffer, mtu


def rate_limit_request(bits_per_second: int, burst_bits: int) -> bytes:
    """Pack a request that limits a device's transmit rate, replacing any existing limit.

    If ``burst_bits`` is 0, the burst is the data that the rate allows in SHAPING_BURST_S. The burst is always
    large enough for one packet.
    """
    rate = max(1, bits_per_second // 8)
    burst = min(max(burst_bits // 8 or int(rate * SHAPING_BURST_S), MTU_BYTES), U32_MAX)
    queue = min(int(rate * SHAPING_LATENCY_S) + burst, U32_MAX)
    spec = _RATE.pack(0, LINKLAYER_ETHERNET, 0, 0, 0, min(rate, U32_MAX))
    options = frames.pack_attribute(TCA_TBF_PARMS, _QOPT.pack(spec, b"", queue, 0, 0))
    options += frames.pack_u32(TCA_TBF_BURST, burst)
    options += frames.pack_attribute(TCA_TBF_RATE64, struct.pack("=Q", rate))
    body = TCMSG.pack(0, 0, 0, TC_H_ROOT, 0)
    body += frames.pack_attribute(TCA_KIND, b"tbf\0") + frames.pack_attribute(TCA_OPTIONS, options)
    return frames.pack_request(RTM_NEWQDISC, frames.ACK | frames.CREATE | frames.REPLACE, body)
