"""How a feature reaches the other hosts: datagrams, and queries over TCP (hosts/queries.py)."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import trio

from meshd.messages import Message
from meshd.model import Address, HostId
from meshd.system.agent.gossip import GossipDriver
from meshd.system.agent.query import Handler
from meshd.system.agent.streams import PeerStreamManager
from meshd.system.agent.tables import Tables
from meshd.system.process.ondemand import DeferredHandlers


@dataclass
class PeerTransports:
    """This host's connections to the other hosts."""

    tables: Tables  # names the hosts in errors
    gossip: GossipDriver
    streams: PeerStreamManager
    handlers: Mapping[str, Handler | DeferredHandlers[Handler]]  # the queries that this host answers, by name
    query_streams: trio.CapacityLimiter  # limits the streams that queries use at one time

    def address_of(self, host: HostId) -> Address | None:
        """Return the address of a host's gossip port, or None if it is not known."""
        return self.gossip.node.address_of(host)

    async def is_running(self, host: HostId) -> bool:
        """Return whether a host's machine answers, with or without its daemon."""
        if (address := self.address_of(host)) is None:
            return False
        async with self.query_streams:
            return await self.streams.knock(host, address)

    def send(self, to: HostId, messages: Sequence[Message]) -> None:
        """Send messages to one host, in this order."""
        self.gossip.node.send(to, *messages, now=self.gossip.now())
        self.gossip.pump()
