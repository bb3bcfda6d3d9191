"""The daemon's log of tracked connections."""

import msgspec

from meshd.features.policy.enforce import connections
from meshd.features.policy.enforce.connections import DumpWithLog

CHUNKS = [b"+ open_in4 in %4d" % number * 400 for number in range(100)]


def test_the_log_keeps_its_order_in_a_fraction_of_its_size():
    period = DumpWithLog()
    for chunks in (CHUNKS[:60], [], CHUNKS[60:]):
        period.record(chunks)
    assert b"".join(period.iter_log_buffers()) == b"".join(CHUNKS)
    assert period.log_bytes == sum(map(len, CHUNKS)) > 5 * len(msgspec.msgpack.encode(period))


def test_a_log_from_0_2_2314_is_continued():
    period = msgspec.convert([{}, [b"old"]], DumpWithLog)
    period.record([b"new"])
    assert ([*period.iter_log_buffers()], period.log_bytes) == ([b"old", b"new"], 6)


def test_a_full_log_stops_growing_but_still_empties_the_socket(monkeypatch):
    monkeypatch.setattr(connections, "LOG_BYTES", len(CHUNKS[0]))
    period, waiting = DumpWithLog(), iter(CHUNKS)
    period.record(waiting)
    assert ([*period.iter_log_buffers()], [*waiting]) == ([b"".join(CHUNKS[:3])], [])


def test_a_damaged_part_of_the_log_is_skipped():
    period = DumpWithLog(compressed=[b"damaged"])
    period.record([b"new"])
    assert [*period.iter_log_buffers()] == [b"new"]
