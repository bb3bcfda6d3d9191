"""When a host takes it that nobody can read its datagrams, and goes on in another session."""

import pytest

from meshd.core.node import SessionRenewed
from meshd.messages import Ack, IndirectAck, MtuAck, Nack, News, View
from tests.sim.world import cluster


@pytest.mark.parametrize(
    ("between", "renewed"),
    [
        (News(()), True),
        (Ack(1, bytes(16), View(1, "alive")), False),
        (Nack(1), False),
        (IndirectAck(1), False),
        (MtuAck(1), False),
    ],
    ids=["news", "ack", "nack", "indirect ack", "probe's ack"],
)
def test_two_tcp_only_peers_trigger_session_renewal_unless_another_answers_over_udp(between, renewed):
    world = cluster(1, 4)
    node, (first, second, third) = world.hosts[0].node, [host.id for host in world.hosts[1:]]
    node.take_events()
    node._swim_output._note_tcp_only(first, world.now)
    node._receiver._dispatcher._dispatch_message(third, between, world.now)
    node._swim_output._note_tcp_only(second, world.now)
    assert any(isinstance(event, SessionRenewed) for event in node.take_events()) == renewed
