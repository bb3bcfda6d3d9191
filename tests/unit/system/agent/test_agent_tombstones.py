"""What is left of an endpoint that only this host knew."""

from meshd.model import Endpoint, Item, Key, Kind, Released, Version
from tests.support.single import ME, cluster

__all__ = ["cluster"]

NET = b"n" * 16


async def test_nobody_is_taken_for_an_endpoint_whose_tombstone_was_dropped(cluster):
    body = Endpoint(NET, ME, "web", 5, (bytes((10, 1, 0, 5)),), b"\2" + bytes(5), "eth0")
    key = Key(Kind.LOCAL_ENDPOINT, b"e" * 16)
    await cluster.writer.commit([Item(*key, Version(0, 0, ME), body)])
    await cluster.writer.commit([Item(*key, Version(0, 1, ME), Released(NET, 5), dead=True)])
    assert cluster.usage.of(NET).former == {5: (key.id,)}
    await cluster.writer.commit([], [key])
    assert cluster.usage.of(NET).former == {}
