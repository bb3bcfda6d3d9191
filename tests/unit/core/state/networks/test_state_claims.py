"""What the subnets of a network keep others from, on a host that follows its peers."""

import msgspec

from meshd.core.state.addresses.blocks import create_root_grant
from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.state.networks.added_subnets import added_index_count, plan_addition
from meshd.core.state.networks.claims import NetworkResourceIndex
from meshd.core.state.networks.prefixes import find_overlap
from meshd.core.state.networks.subnets import parse_subnets
from meshd.model import Grant, Item, Kind, Network, Subnet, Version
from tests.support.single import PEER, cluster

__all__ = ["cluster"]

NET = b"n" * 16


async def test_added_subnet_stays_claimed_when_the_network_record_changes(cluster):
    network = Network("blue", "overlay", (Subnet("10.1.0.0/24", "10.1.0.1"),), 7, 1450, creator=PEER)
    root = create_root_grant(NET, 256, PEER, ())
    opens = plan_addition(NET, network, parse_subnets(["10.2.0.0/24"], "add-subnet"), ())
    opening = Grant(NET, opens[0].start, added_index_count(opens), PEER, PEER, root.id, opens=opens)
    labelled = msgspec.structs.replace(network, labels={"a": "b"})
    for counter, item in enumerate((root, network, grant_to_record(opening), labelled)):
        if isinstance(item, Network):
            item = Item(Kind.NETWORK, NET, Version(0, counter, PEER), item)
        cluster.node.records.accept(item, PEER, cluster.clock.now())
        cluster.gossip.pump()
    both = ["10.1.0.0/24", "10.2.0.0/24"]
    assert [subnet.cidr for subnet in cluster.claims[NET].subnets] == both
    assert [subnet.cidr for subnet in cluster.networks[NET].subnets] == both


def test_subnets_stay_claimed_until_removal_even_if_networks_share_a_name():
    cidrs, other = ["10.1.0.0/24", "fd00::/64"], b"o" * 16
    network = Network("blue", "overlay", tuple(Subnet(cidr, "") for cidr in cidrs))
    claims = NetworkResourceIndex([(NET, network), (other, Network("blue", "overlay", ()))])
    assert [id_ for id_, _ in claims.named("blue")] == [NET, other]
    assert all(find_overlap(prefix, claims.prefixes()) for prefix in parse_subnets(cidrs))
    del claims[NET]
    assert not any(find_overlap(prefix, claims.prefixes()) for prefix in parse_subnets(cidrs))
