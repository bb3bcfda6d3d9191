"""Names that an operator gives to addresses."""

import pytest

from meshd.errors import BadRequest, NotFound
from meshd.features.dns.records import NAME_MAX, RecordRequest, add, parse_name, remove
from meshd.model import Kind
from tests.support.single import cluster
from tests.support.world import World

__all__ = ["cluster"]


def known(host):
    return sorted((item.body.name, item.body.ip[-1]) for item in host.store.live(Kind.RECORD))


async def test_a_name_is_given_taken_and_given_again_on_every_host():
    here, there = World(2).hosts
    assert await add(here, RecordRequest("Printer.LAN.", "192.0.2.9")) == ("printer.lan", True)
    assert await add(there, RecordRequest("printer.lan", "192.0.2.9")) == ("printer.lan", False)
    await add(there, RecordRequest("printer.lan", "192.0.2.8"))
    assert known(here) == known(there) == [("printer.lan", 8), ("printer.lan", 9)]
    await remove(here, "printer.lan", "192.0.2.9")
    assert known(here) == known(there) == [("printer.lan", 8)]
    await add(here, RecordRequest("printer.lan", "192.0.2.9"))
    assert len(known(there)) == 2
    await remove(there, "PRINTER.lan.mesh.internal")
    assert known(here) == known(there) == []


async def test_what_has_no_such_name_is_said():
    (host,) = World().hosts
    with pytest.raises(NotFound, match="there is no static name db"):
        await remove(host, "db")
    await add(host, RecordRequest("db", "2001:db8::1"))
    with pytest.raises(NotFound, match=r"db has no address 192\.0\.2\.1"):
        await remove(host, "db", "192.0.2.1")


@pytest.mark.parametrize(
    "name", ["", "a b", "a..b", "-a", "a-", "a" * 64, "ä", "*.lan", ".".join(["a" * 50] * 5)]
)
def test_what_is_no_name_is_refused(name):
    with pytest.raises(BadRequest, match="is not a valid host name"):
        parse_name(name)


async def test_what_is_no_address_is_refused():
    with pytest.raises(BadRequest, match="neither"):
        await add(World().hosts[0], RecordRequest("db", "192.0.2"))


async def test_a_name_of_two_addresses_keeps_the_one_that_is_left(cluster):
    one, two = "192.0.2.8", "192.0.2.9"
    said = []
    for change, ip in ((add, one), (add, two), (remove, one), (add, one), (remove, two), (remove, one)):
        await (change(cluster, RecordRequest("web", ip)) if change is add else remove(cluster, "web", ip))
        said.append([packed[-1] for packed in cluster.features.dns.static_names.get("web", ())])
    assert said == [[8], [8, 9], [9], [9, 8], [8], []]
    assert cluster.features.dns.static_names == {}


def test_the_longest_name_still_fits_behind_our_domain():
    longest = ".".join(["a" * 49] * 4) + "a"
    assert len(longest) == NAME_MAX
    assert parse_name(longest) == longest
    with pytest.raises(BadRequest):
        parse_name(longest + "a")


async def test_a_record_is_written_once_under_the_id_that_all_versions_give_it_and_removed_alone():
    (host,) = World().hosts
    for name in ("db", "web", "web"):
        await add(host, RecordRequest(name, "192.0.2.9"))
    await remove(host, "db")
    (left,) = host.store.live(Kind.RECORD)
    assert (left.id.hex(), left.version) == (
        "2c8d507cecad8a97007d43e4164728da",
        (0, host.clock.wall_ms(), host.me),
    )
