"""Which addresses belong to hosts behind NAT at other sites. tests/sim has the choice of paths."""

from unittest import mock

from msgspec.structs import replace

from meshd.model import Address
from tests.unit.core.node.node_peers import BOOT, Among, address, facts, member


def behind_nat(n, incarnation=BOOT, **changes):
    body = replace(facts(n), **{"hidden": True, "features": ("nat",), **changes})
    return replace(member(n, incarnation=incarnation), body=body)


def among_hidden(*peers):
    own = replace(facts(0), features=("nat",))
    with mock.patch("tests.unit.core.node.node_peers.facts", lambda n: facts(n) if n else own):
        return Among(1, disk=map(behind_nat, peers))


def test_address_counts_as_off_site_only_while_a_nat_host_has_it():
    here = among_hidden(2)
    routes = here.node.routes
    assert (routes.is_elsewhere(address(1)), routes.is_elsewhere(address(2))) == (False, True)
    here.node.put([behind_nat(2, BOOT + 1, port=9)], here.now)
    assert not routes.is_elsewhere(address(2))
    assert routes.is_elsewhere(Address(address(2).host, 9))


def test_off_site_address_lookup_does_not_scan_the_members():
    routes = among_hidden(*range(2, 50)).node.routes
    with mock.patch.object(Address, "unpack") as unpack:
        assert not routes.is_elsewhere(address(1))
    assert not unpack.called
