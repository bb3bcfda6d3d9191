"""What leaves first, how full datagrams are, and that pacing delays but never drops."""

import math

import pytest

from meshd.config import PLAINTEXT_MAX_BYTES
from meshd.core.node.outbox import NEWS_BURST_BYTES, NEWS_BYTES_PER_S, Outbox
from meshd.core.wire.codec import decode_messages, encode_item, encode_message
from meshd.messages import Nack, News
from meshd.model import HostFacts, Item, Kind, Version

A, B = b"a" * 16, b"b" * 16


def waiting(outbox):
    """Return how many records pacing holds back."""
    return sum(len(queue.own) + len(queue.relayed) for queue in outbox._queues.values())


def item(number):
    facts = HostFacts(name=f"host{number}", vtep=bytes(4), vxlan_port=4789, underlay_mtu=1500)
    return Item(Kind.HOST, number.to_bytes(16, "big"), Version(0, 1, A), facts)


def items_of(sent, host):
    return [
        found.id[-1]
        for to, plaintext in sent
        if to == host
        for message in decode_messages(plaintext)
        if isinstance(message, News)
        for found in message.items
    ]


def test_urgent_messages_precede_updates_in_the_same_datagram():
    outbox = Outbox(0.0)
    outbox.queue_record([A], encode_item(item(1)), own=True)
    outbox.queue_urgent(A, encode_message(Nack(nonce=5)))
    ((to, plaintext),) = outbox.pack(0.0)
    assert to == A
    messages = decode_messages(plaintext)
    assert isinstance(messages[0], Nack)
    assert isinstance(messages[1], News)


def test_own_updates_are_sent_before_forwarded_updates():
    outbox = Outbox(0.0)
    outbox.queue_record([A], encode_item(item(1)), own=False)
    outbox.queue_record([B], encode_item(item(2)), own=True)
    assert [to for to, _ in outbox.pack(0.0)] == [B, A]


def test_update_burst_is_packed_into_full_datagrams_within_the_size_limit():
    outbox = Outbox(0.0)
    for number in range(100):
        outbox.queue_record([A], encode_item(item(number)), own=True)
    sent = outbox.pack(0.0)
    assert items_of(sent, A) == list(range(100))
    assert all(len(plaintext) <= PLAINTEXT_MAX_BYTES for _, plaintext in sent)
    size = len(encode_item(item(99)))
    assert len(sent) <= math.ceil(100 / ((PLAINTEXT_MAX_BYTES - 32) // size))


def test_pacing_delays_updates_but_drops_none():
    outbox = Outbox(0.0)
    encoded = encode_item(item(1))
    count = 2 * NEWS_BURST_BYTES // len(encoded)
    for _ in range(count):
        outbox.queue_record([A], encoded, own=True)
    now, received = 0.0, len(items_of(outbox.pack(0.0), A))
    assert 0 < received < count
    for _ in range(10_000):
        if not waiting(outbox):
            break
        now = outbox.deadline()
        assert now <= 1.1 * count * len(encoded) / NEWS_BYTES_PER_S, "it comes as soon as the pace allows"
        received += len(items_of(outbox.pack(now), A))
    assert received == count
    assert outbox.deadline() == math.inf


def test_urgent_messages_are_not_paced():
    outbox = Outbox(0.0)
    encoded = encode_item(item(1))
    for _ in range(2 * NEWS_BURST_BYTES // len(encoded)):
        outbox.queue_record([A], encoded, own=True)
    outbox.pack(0.0)
    outbox.queue_urgent(B, encode_message(Nack(nonce=1)))
    assert B in [to for to, _ in outbox.pack(0.0)]


@pytest.mark.parametrize(
    ("urgent", "news", "datagrams"),
    [
        ((600, 576, 1), (), [1176, 1]),
        ((), (600, 576, 1), [1176, 1]),
        ((600,), (576, 1), [1176, 1]),
        ((600,), (577,), [600, 577]),
        ((600, 577, 1), (), [600, 578]),
        ((), (600, 577, 1), [600, 578]),
        ((1180, 1), (), [1180, 1]),
        ((), (1180, 1), [1180, 1]),
        ((), (1,) * 257, [256, 1]),
    ],
)
def test_datagram_holds_1176_bytes_or_256_records_or_one_larger_message(urgent, news, datagrams):
    outbox = Outbox(0.0)
    for size in urgent:
        outbox.queue_urgent(A, b"x" * size)
    for size in news:
        outbox.queue_record([A], b"x" * size, own=True)
    assert [plaintext.count(b"x") for _, plaintext in outbox.pack(0.0)] == datagrams


def test_updates_are_paced_at_8_mb_per_second_after_a_1_mb_burst():
    outbox = Outbox(0.0)
    outbox.queue_record([A] * 1000, bytes(1000), own=True)
    outbox.queue_record([B] * 1000, bytes(1000), own=False)
    assert waiting(outbox) == 2000
    assert [to for to, _ in outbox.pack(50.0)] == [A] * 1000
    outbox.queue_urgent(B, b"x")
    outbox.queue_record([B], b"y", own=True)
    assert outbox.pack(50.0) == [(B, b"\x91x")], "no news rides along"
    assert len(outbox.pack(50.0625)) == 1 + 500
    assert waiting(outbox) == 500


def test_sending_resumes_a_millisecond_after_the_rate_budget_recovers():
    outbox = Outbox(5.0)
    outbox.queue_record([A, B], bytes(1_080_000), own=True)
    outbox.pack(5.0)
    assert outbox.deadline() == pytest.approx(5.011)


def test_drained_outbox_has_no_deadline():
    outbox = Outbox(0.0)
    outbox.queue_record([A, B], b"x", own=True)
    assert ([to for to, _ in outbox.pack(0.0)], outbox.deadline()) == ([A, B], math.inf)
