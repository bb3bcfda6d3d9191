"""Scans TCP and UDP ports from one of a lab's namespaces, and serves the ports that are scanned."""

import selectors
import time
from contextlib import ExitStack, suppress
from typing import NamedTuple

from tests.support.sockets import ANSWER_S, KINDS, SILENCE_S, socket_in

RESEND_S = 0.1


class Probe(NamedTuple):
    target: str
    ip: str
    port: int
    protocol: str


class Scanner:
    """Runs clients and servers in one thread, so the servers answer only during a scan."""

    def __init__(self, stack):
        self._stack = stack
        self._selector = stack.enter_context(selectors.DefaultSelector())

    def serve(self, ns, ips, port):
        """Listen on each address, in both protocols."""
        for ip in ips:
            for protocol in KINDS:
                server = self._stack.enter_context(socket_in(ns, ip, protocol))
                server.bind((ip, port))
                if protocol == "tcp":
                    server.listen(128)
                self._selector.register(server, selectors.EVENT_READ, protocol)

    def scan(self, ns, probes, awaited):
        """Return the probes that were answered, and those whose datagram has arrived, answered or not.

        The scan lasts until the ``awaited`` probes have an answer, and the others have had time for one.
        """
        answered, arrived = set(), set()
        labels = {f"{ns} {probe}".encode(): probe for probe in probes}
        with ExitStack() as stack:
            clients = {label: self._connect(stack, ns, probe) for label, probe in labels.items()}
            end = time.monotonic() + ANSWER_S
            while time.monotonic() < end:
                for label, client in clients.items():
                    with suppress(OSError):
                        if client.recv(1):
                            answered.add(labels[label])
                    if labels[label].protocol == "udp":
                        with suppress(OSError):
                            client.send(label)
                if answered >= awaited:
                    end = min(end, time.monotonic() + SILENCE_S)
                time.sleep(RESEND_S)
                arrived |= {labels[label] for label in self._answer() if label in labels}
        return answered, arrived

    @staticmethod
    def _connect(stack, ns, probe):
        client = stack.enter_context(socket_in(ns, probe.ip, probe.protocol))
        client.setblocking(False)
        client.connect_ex((probe.ip, probe.port))
        return client

    def _answer(self):
        """Answer all waiting requests, and yield the datagrams."""
        while ready := self._selector.select(0):
            for key, _ in ready:
                with suppress(OSError):
                    if key.data == "tcp":
                        with key.fileobj.accept()[0] as connection:
                            connection.send(b"!")
                    else:
                        datagram, caller = key.fileobj.recvfrom(512)
                        yield datagram
                        key.fileobj.sendto(b"!", caller)
