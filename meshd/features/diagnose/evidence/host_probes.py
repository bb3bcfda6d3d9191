"""Sends the daemon's own probes: through the tunnel to the other host, and to a local container."""

import socket
from contextlib import suppress

import trio

from meshd.core.plan import names
from meshd.core.plan.reserved_numbers import HEALTH_CHECK_PRIORITY
from meshd.features.diagnose.evidence import known
from meshd.features.diagnose.evidence.evidence_request import EvidenceRequest, is_local_bridged_container
from meshd.features.diagnose.facts import TUNNEL_PROBES, Answer
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.firewall import probe_matches

PROBE_EVERY_S = 0.033  # the tunnel probes span more than 1 s, so that the kernel retries ARP meanwhile
ANSWER_S = 3.5  # timeout of a TCP probe; the kernel gives up resolving a neighbour after 3 s
IP_TRANSPARENT = 19  # linux/in.h
IPV6_TRANSPARENT = 75  # linux/in6.h
SO_BINDTODEVICE = 25  # asm-generic/socket.h
_WITHOUT_PORT: dict[Answer, Answer] = {"refused": "answered", "silent": ""}


async def send_tunnel_probes(cluster: Cluster, request: EvidenceRequest) -> None:
    """Send UDP probes through the tunnel, using the local container's address as their source.

    They take the same path as the container's own packets, so tracing them shows where packets are lost. They
    never reach the remote container, because the remote bridge does not know this bridge's MAC.

    Also connect to the other daemon, so that the trace shows where TCP is dropped.
    """
    peer = bytes.fromhex(request.other(cluster.me).host)
    if peer != cluster.me and (address := cluster.node.address_of(peer)) is not None:
        cluster.tasks.background(cluster.peers.streams.check, peer, address)
    source, target = request.ends
    if not is_local_bridged_container(cluster, source):
        target, source = request.ends
    crosses_tunnel = is_local_bridged_container(cluster, source) and target.host not in ("", source.host)
    for _ in range(TUNNEL_PROBES):
        if crosses_tunnel:
            with (
                suppress(OSError),
                _socket_with_container_source(
                    source.ip, names.bridge(bytes.fromhex(request.network))
                ) as sock,
            ):
                sock.sendto(b"", (target.ip, probe_matches.PROBE_PORT))
        await trio.sleep(PROBE_EVERY_S)


def _socket_with_container_source(ip: str, device: str) -> socket.socket:
    """Open a UDP socket that sends through ``device`` from a container's address. Raises OSError."""
    v6 = ":" in ip
    sock = socket.socket(socket.AF_INET6 if v6 else socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        level, option = (socket.IPPROTO_IPV6, IPV6_TRANSPARENT) if v6 else (socket.IPPROTO_IP, IP_TRANSPARENT)
        sock.setsockopt(level, option, 1)
        sock.setsockopt(socket.SOL_SOCKET, SO_BINDTODEVICE, device.encode())
        sock.bind((ip, 0))
    except OSError:
        sock.close()
        raise
    return sock


async def probe_local_container(ip: str, port: int) -> Answer:
    """Probe a local container over TCP. If ``port`` is 0, a refused connection also counts as an answer."""
    # Mark the probe as a health check, so that network policy lets it reach an isolated container.
    answer = await known.probe_tcp_port(ip, port or probe_matches.PROBE_PORT, ANSWER_S, HEALTH_CHECK_PRIORITY)
    # If no port was requested, a timeout proves nothing: a firewall may block our default port.
    return answer if port else _WITHOUT_PORT.get(answer, answer)
