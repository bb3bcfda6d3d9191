"""Loads driver.c, which records the offload state of packets, and gives them the state that a NIC would."""

import contextlib
import ctypes
import enum
import socket
import struct
from typing import NamedTuple

from meshd.features.acceleration.filters import TCA_BPF_FD
from meshd.features.acceleration.libbpf import load_libbpf
from meshd.system.kernel.firewall import tcfilters as tc
from meshd.system.kernel.netlink import frames
from meshd.system.kernel.netlink.netlink import Netlink
from tests.kernel.acceleration.overlay import NIC, open_socket

SO_ATTACH_BPF, TC_EGRESS = 50, 0xFFFFFFF3
ONE_SUM_VERIFIED, TWO_SUMS_VERIFIED, STRIP_TAG = 1, 2, 4  # the marks that ``Driver.imitating`` obeys


class Checksum(enum.IntEnum):
    """The values of ``ip_summed`` (linux/skbuff.h)."""

    NONE = 0
    UNNECESSARY = 1
    COMPLETE = 2
    PARTIAL = 3


class Offloads(NamedTuple):
    """The fields of a packet's sk_buff. Offsets count from the Ethernet header."""

    ip_summed: int
    csum_level: int
    csum_start: int
    csum_offset: int
    encapsulation: int
    encap_hdr_csum: int
    remcsum_offload: int
    ignore_df: int
    protocol: int
    mac_len: int
    network_header: int
    transport_header: int
    inner_protocol_type: int
    inner_protocol: int
    inner_mac_header: int
    inner_network_header: int
    inner_transport_header: int
    gso_size: int
    gso_segs: int
    gso_type: int
    vlan_present: int
    vlan_tci: int
    priority: int
    len: int
    linear_bytes: int
    head: bytes  # the start of the frame

    @property
    def is_icmp(self):
        return self.head[12:14] == b"\x08\0" and self.head[23] == socket.IPPROTO_ICMP


_OFFLOADS = struct.Struct(f"={len(Offloads._fields) - 1}i128s")


class Driver:
    def __init__(self, image):
        self._libbpf = load_libbpf()
        self._object = self._libbpf.bpf_object__open_mem(image, len(image), None)
        assert self._libbpf.bpf_object__load(self._object) == 0

    def close(self):
        self._libbpf.bpf_object__close(self._object)

    @contextlib.contextmanager
    def watching(self, host, device=NIC):
        """Yield a list that afterwards has the Offloads of a device's larger packets, in both directions."""
        found = []
        with open_socket(host.netns, socket.AF_PACKET, socket.SOCK_RAW) as sock:
            sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_BPF, self._program("record"))
            sock.bind((device, tc.ETH_P_ALL))
            self._drain()
            yield found
        # The ICMP errors about an earlier test's packets can come seconds late.
        found += [each for each in self._drain() if not each.is_icmp]

    @contextlib.contextmanager
    def imitating(self, host):
        """Give the packets that leave a host's NIC the state that their marks ask for."""
        options = frames.pack_u32(TCA_BPF_FD, self._program("imitate"))
        options += frames.pack_u32(tc.TCA_BPF_FLAGS, tc.ACT_DIRECT)
        body = struct.pack("=4xiIII", host.index(NIC), 0, TC_EGRESS, socket.htons(tc.ETH_P_ALL))  # tcmsg
        body += frames.pack_string(tc.TCA_KIND, "bpf") + frames.pack_nested(tc.TCA_OPTIONS, options)
        host.netns.run("tc", "qdisc", "replace", "dev", NIC, "clsact")
        with contextlib.closing(host.netns.call(Netlink)) as link:
            assert link.transact([frames.pack_request(tc.RTM_NEWTFILTER, frames.CREATE, body)]) == [None]
        try:
            yield
        finally:
            host.netns.run("tc", "filter", "del", "dev", NIC, "egress")

    def _program(self, name):
        program = self._libbpf.bpf_object__find_program_by_name(self._object, name.encode())
        return self._libbpf.bpf_program__fd(program)

    def _drain(self):
        queue = self._libbpf.bpf_object__find_map_fd_by_name(self._object, b"seen")
        found, value = [], ctypes.create_string_buffer(_OFFLOADS.size)
        while self._libbpf.bpf_map_lookup_and_delete_elem(queue, None, value) == 0:
            found.append(Offloads(*_OFFLOADS.unpack(value.raw)))
        return found
