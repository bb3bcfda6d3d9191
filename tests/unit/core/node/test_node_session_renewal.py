"""A host that may have been put back to an earlier state goes on in another session."""

import pytest

from meshd.core.node import SessionRenewed
from meshd.core.wire.header import SOURCE, TAG_SIZE, PayloadType, session_header_tags
from meshd.model import Kind
from tests.sim.world import cluster


def test_no_datagram_of_the_old_session_is_sent_after_renewal(seed):
    world = cluster(seed, 4)
    node = world.hosts[1].node
    session = node.sealer.session
    node.set_underlay_mtu(1500, world.now)
    node.hello_schedule.start_handshake(world.hosts[2].address, world.now + 60)
    node.tick(world.now + 100)  # pings and probes are sealed, and have not left
    assert node._sender.datagrams
    node.renew("a test", world.now + 100)
    left = [datagram for datagram, _ in [*node.take_datagrams(), *node.take_probes()]]
    assert {datagram[SOURCE][:TAG_SIZE] for datagram in left} == {
        session_header_tags(node.sealer.session)[:TAG_SIZE]
    }
    assert node.sealer.session != session
    kinds = [datagram[1] for datagram in left]
    assert kinds[:3] == [PayloadType.HELLO] * 3, "greetings go first, so that what follows can be read"
    assert PayloadType.DATA in kinds
    assert [event.why for event in node.take_events() if isinstance(event, SessionRenewed)] == ["a test"]


@pytest.mark.long
@pytest.mark.parametrize("count", [2, 9])
def test_unnecessary_session_renewal_causes_no_suspicion(seed, count):
    world = cluster(seed, count)
    host, began = world.hosts[0], world.now
    before = {other.n: other.node.swim.members[host.id].incarnation for other in world.hosts}
    host.node.renew("the clock was set", world.now)
    world._drain(host)
    world.run(0.1)
    facts = [other.store.get(Kind.MEMBER, host.id).body for other in world.hosts]
    assert {each.session for each in facts} == {host.node.sealer.session}, (
        "all know it within a round trip or two"
    )
    world.run(30)
    assert world.all_alive()
    assert world.converged()
    assert not world.accused(since=began)
    assert {other.node.swim.members[host.id].incarnation for other in world.hosts} == {before[0] + 1}
