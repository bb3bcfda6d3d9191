import contextlib
import operator

import msgpack
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from wire_material import GOSSIPED_ITEMS, LOCAL_ITEMS, MESSAGES, MESSAGES_OF

from meshd.config import ARRAY_MAX, ITEM_MAX_BYTES, STREAM_BLOB_MAX_BYTES
from meshd.core.wire.codec import (
    decode_item,
    decode_messages,
    encode_item,
    encode_message,
    encode_mtu_probe,
    encode_news_message,
    is_mtu_probe,
    join_messages,
)
from meshd.core.wire.errors import REASONS, WireError
from meshd.core.wire.pack import MESSAGE_DEPTH
from meshd.errors import BadRequest, PeerError
from meshd.messages import (
    MAX_ITEMS_PER_MESSAGE,
    MESSAGE_TYPES,
    Ack,
    Announce,
    BlockAnswer,
    Done,
    MtuProbe,
    Nack,
    News,
    Ping,
    Stamp,
    Suspect,
    View,
)
from meshd.model import (
    Attachment,
    DnsRecord,
    Endpoint,
    Grant,
    HostFacts,
    Item,
    Kind,
    MemberFacts,
    Network,
    Released,
    Subnet,
    Version,
)
from tests.support.crowd import absent_member

A = bytes(range(16))
B = bytes(range(16, 32))
FACTS = MemberFacts("web-1", b"\xc0\x00\x02\x01", 7947, B, "meshd 0.1")
MEMBER = Item(Kind.MEMBER, A, Version(1700000000000, 0, B), FACTS)
NETWORK = Item(
    Kind.NETWORK,
    B,
    Version(0, 3, A),
    Network("blue", "overlay", (Subnet("10.1.0.0/20", "10.1.0.1"),), labels={"a": "b"}),
)
ENDPOINT = Item(
    Kind.ENDPOINT,
    A,
    Version(1, 2, B),
    Endpoint(B, A, "c1", 7, (b"\x0a\x01\x00\x07",), b"\x02" * 6, "eth0"),
    False,
    A,
    9,
)


def reason_of(data: bytes, **kw) -> str:
    with pytest.raises(WireError) as caught:
        decode_messages(data, **kw)
    assert isinstance(caught.value, PeerError)
    assert caught.value.reason in REASONS
    return caught.value.reason


def wire(*messages) -> bytes:
    """Encode raw values as a plaintext, independently of the codec."""
    return msgpack.packb(list(messages))


def raw_item(item: Item) -> list:
    return msgpack.unpackb(encode_item(item))


# --- what goes in comes out -------------------------------------------------------------------------------
@pytest.mark.hypothesis
@pytest.mark.parametrize("shape", MESSAGE_TYPES, ids=lambda shape: shape.__name__)
def test_every_message_type_round_trips_through_the_codec(shape):
    @settings(max_examples=settings.default.max_examples // 3)  # most types have two or three plain fields
    @given(MESSAGES_OF[shape])
    def check(message):
        assert decode_messages(join_messages([encode_message(message)])) == [message]

    check()


@given(st.integers(0, 2**63 - 1), st.integers(300, 65535 - 40))
def test_mtu_probe_has_exactly_the_requested_size(nonce, size):
    data = encode_mtu_probe(nonce, size)
    assert len(data) == size
    (message,) = decode_messages(data)
    assert (type(message), message.nonce) == (MtuProbe, nonce)
    assert is_mtu_probe([message])
    assert not is_mtu_probe([message, message])
    assert not is_mtu_probe([Nack(1)])


@given(st.lists(MESSAGES, max_size=20))
def test_joined_messages_decode_in_their_original_order(messages):
    parts = [encode_message(message) for message in messages]
    joined = join_messages(parts)
    assert decode_messages(joined) == messages
    assert len(joined) == (1 if len(parts) < 16 else 3) + sum(map(len, parts))


@given(GOSSIPED_ITEMS)
def test_gossiped_record_round_trips_on_the_wire_and_on_disk(item):
    assert decode_item(encode_item(item)) == item
    assert decode_item(encode_item(item), local=True) == item


@given(LOCAL_ITEMS)
def test_host_local_record_decodes_from_disk_but_not_from_the_wire(item):
    assert decode_item(encode_item(item), local=True) == item
    with pytest.raises(WireError) as caught:
        decode_item(encode_item(item))
    assert caught.value.reason == "local-kind"
    assert reason_of(join_messages([encode_news_message([encode_item(item)])])) == "local-kind"


@given(st.lists(GOSSIPED_ITEMS, max_size=20))
def test_update_built_from_pre_encoded_records_has_identical_bytes(items):
    assert encode_news_message([encode_item(item) for item in items]) == encode_message(News(tuple(items)))


def test_messages_and_records_have_the_documented_layout():
    assert msgpack.unpackb(join_messages([encode_message(Ping(7, A, View(5, 1)))])) == [[1, 7, A, [5, 1]]]
    assert msgpack.unpackb(encode_message(BlockAnswer(5, (), "no space"))) == [14, 5, [], "no space"]
    assert raw_item(ENDPOINT) == [
        4, A, 1, 2, B, False, A, 9,
        [B, A, "c1", 7, [b"\x0a\x01\x00\x07"], b"\x02" * 6, "eth0", [], [], 0, [], [],
         [], False, "", [], [], False, None, [], "", "", "", False],
    ]  # fmt: skip
    dead = Item(Kind.ATTACHMENT, A, Version(1, 1, B), None, True)
    assert raw_item(dead) == [34, A, 1, 1, B, True, bytes(16), 0, None]
    assert decode_item(encode_item(dead), local=True) == dead


@pytest.mark.parametrize("number", [0, 127, 128, 255, 256, 2**16, 2**32 - 1, 2**32, 2**63 - 1])
@pytest.mark.parametrize(("shape", "tag"), [(Ping, 1), (Ack, 2)])
def test_fast_ping_and_ack_encoding_matches_msgpack(shape, tag, number):
    assert encode_message(shape(number, A, View(number, 1))) == msgpack.packb([tag, number, A, [number, 1]])


def test_encoding_more_messages_or_records_than_the_limit_fails():
    done = encode_message(Done())
    assert decode_messages(join_messages([done] * ARRAY_MAX)) == [Done()] * ARRAY_MAX
    with pytest.raises(ValueError):
        join_messages([done] * (ARRAY_MAX + 1))
    with pytest.raises(ValueError):
        encode_news_message([encode_item(MEMBER)] * (MAX_ITEMS_PER_MESSAGE + 1))


def test_encoding_an_oversized_record_raises_bad_request():
    labels = {f"{n:0255}": "x" * 1024 for n in range(60)}
    huge = Item(Kind.NETWORK, A, Version(0, 1, B), Network("blue", "overlay", (), labels=labels))
    with pytest.raises(BadRequest) as caught:
        encode_item(huge)
    assert caught.value.code == "too-large"
    assert str(ITEM_MAX_BYTES) in caught.value.what


# --- room for newer hosts ---------------------------------------------------------------------------------
def test_messages_with_unknown_tags_are_skipped():
    data = wire([99, "whatever", {"a": 1}], [4, 7], [-1], [2**64 - 1])
    assert decode_messages(data) == [Nack(7)]


def test_record_of_unknown_kind_is_re_encoded_unchanged():
    odd = [31, *raw_item(MEMBER)[1:-1], {"of": "a newer host", "with": [1, [b"x", None]]}]
    data = wire([8, [odd, raw_item(MEMBER), odd]])
    (news,) = decode_messages(data)
    assert news.items[1] == MEMBER
    assert (news.items[0].kind, news.items[0].version) == (31, MEMBER.version)
    assert join_messages([encode_message(news)]) == data
    assert join_messages([encode_news_message([encode_item(item) for item in news.items])]) == data


@pytest.mark.parametrize("kind", [0, 256, -1, 2**40])
def test_out_of_range_record_kind_is_refused(kind):
    with pytest.raises(WireError, match="invalid fields"):
        decode_item(msgpack.packb([kind, *raw_item(MEMBER)[1:]]), local=True)


def test_unknown_host_local_kind_is_accepted_only_from_disk():
    encoded = msgpack.packb([99, *raw_item(MEMBER)[1:-1], None])
    assert encode_item(decode_item(encoded, local=True)) == encoded
    with pytest.raises(WireError) as caught:
        decode_item(encoded)
    assert caught.value.reason == "local-kind"


def test_unknown_trailing_message_fields_are_ignored():
    assert decode_messages(wire([1, 7, A, [5, 1, "new"], "new", [1]])) == [Ping(7, A, View(5, 1))]
    assert decode_messages(wire([14, 5, [], "no space", "new"])) == [BlockAnswer(5, (), "no space")]
    assert decode_messages(wire([8, [[*raw_item(MEMBER), 5, "beyond the body"]], "new"])) == [News((MEMBER,))]


def test_unknown_record_fields_survive_edits_to_known_fields():
    newer = raw_item(MEMBER)
    newer[-1] = [*newer[-1], "new", {"a": [1]}]
    encoded = msgpack.packb(newer)
    item = decode_item(encoded)
    assert item.body == msgspec.structs.replace(MEMBER.body, rest=("new", {"a": (1,)}))
    assert encode_item(item) == encoded
    moved = msgspec.structs.replace(item, body=msgspec.structs.replace(item.body, port=1))
    assert msgpack.unpackb(encode_item(moved))[-1][-2:] == ["new", {"a": [1]}]


def test_suspicion_with_unknown_member_fields_is_re_encoded_unchanged():
    data = wire([6, A, 5, B, [*raw_item(MEMBER)[-1], "new", {"a": [1]}]])
    (claim,) = decode_messages(data)
    assert claim.facts.rest == ("new", {"a": (1,)})
    assert join_messages([encode_message(claim)]) == data


def test_fields_with_defaults_may_be_missing():
    short = raw_item(MEMBER)
    short[-1] = short[-1][:4]
    assert decode_item(msgpack.packb(short)).body == MemberFacts("web-1", FACTS.address, 7947, B)
    assert decode_messages(wire([14, 5, []])) == [BlockAnswer(5, ())]


# --- what is refused --------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    "data, reason",
    [
        (b"", "not-msgpack"),
        (b"\xc1", "not-msgpack"),
        (b"\x92\x91", "not-msgpack"),  # cut short
        (b"\x90\x90", "not-msgpack"),  # something follows
        (b"\xdd\xff\xff\xff\xff", "not-msgpack"),  # 4 Gi elements, announced only
        (b"\xdc\x04\x01" + b"\xc0" * 1025, "not-msgpack"),  # ARRAY_MAX + 1 elements, all there
        (b"\x91\xc6\xff\xff\xff\xff", "not-msgpack"),
        (b"\x91\x91\xd4\x01\x00", "not-msgpack"),  # extension type
        (b"\x91\x91\xc7\x00\x05", "not-msgpack"),  # empty extension type
        (b"\x91\xd6\xff\x00\x00\x00\x00", "not-msgpack"),  # timestamp
        (b"\x91\x92\x63\xa1\xff", "not-msgpack"),  # not UTF-8
        (b"\x91\x92\x63\x81\x01\x01", "not-msgpack"),  # a key that is no string
        (b"\x91\x92\x63\x81\x90\x01", "not-msgpack"),  # a key that is an array
        (wire([99, {str(n): n for n in range(65)}]), "not-msgpack"),
        (b"\x91" * 2000 + b"\xc0", "not-msgpack"),  # deeper than msgpack itself goes
        (b"\x91" * 1000 + b"\xc0", "too-deep"),
        (b"\x91\x92\x63" + b"\x81\xa1a" * 900 + b"\xc0", "too-deep"),
        (b"\x91" * (MESSAGE_DEPTH + 1) + b"\xc0", "too-deep"),
        (msgpack.packb(5), "not-messages"),
        (msgpack.packb({"a": 1}), "not-messages"),
        (msgpack.packb(None), "not-messages"),
        (wire(5), "not-messages"),
        (wire([]), "not-messages"),
        (wire([True, 7]), "not-messages"),
        (wire([4.0, 7]), "not-messages"),
        (wire(["4", 7]), "not-messages"),
        (wire([4]), "bad-message"),
        (wire([4, -1]), "bad-message"),
        (wire([4, 2**63]), "bad-message"),
        (wire([4, True]), "bad-message"),
        (wire([4, 7.0]), "bad-message"),
        (wire([4, "7"]), "bad-message"),
        (wire([1, 7, A[:15], [5, 1]]), "bad-message"),
        (wire([1, 7, A + b"x", [5, 1]]), "bad-message"),
        (wire([1, 7, "AAAAAAAAAAAAAAAAAAAAAA==", [5, 1]]), "bad-message"),  # base64 is no bytes
        (wire([1, 7, A, [5, 4]]), "bad-message"),
        (wire([8]), "bad-message"),
        (wire([8, 5]), "bad-message"),
        (wire([8, [raw_item(MEMBER)] * (MAX_ITEMS_PER_MESSAGE + 1)]), "bad-message"),
        (wire([8, [5]]), "bad-item"),
        (wire([8, [raw_item(MEMBER)[:8]]]), "bad-item"),
        (wire([9, [[1, A, [-1, 0, B]]]]), "bad-message"),
        (wire([9, [[1, A, [2**63, 0, B]]]]), "bad-message"),
        (wire([9, [[1, A, [0, 2**64 - 1, B]]]]), "bad-message"),
        (wire([9, [[1, A, [0, 0, B + b"x"]]]]), "bad-message"),
        (wire([9, [[1, A, [0, 0]]]]), "bad-message"),
        (wire([9, [[32, A, [0, 0, B]]]]), "bad-message"),
        (wire([11, 64, [], [[1, A, [0, -5, B]]]]), "bad-message"),
        (wire([6, A, 5, B, ["n", b"12345", 7947, B]]), "bad-message"),
        (wire([6, A, 5, B]), "bad-message"),
        (wire([9, [[1, A, [0, 0, B]], [1, A, [0, 2**63, B]]]]), "bad-message"),
        (wire([8, [[32, *raw_item(NETWORK)[1:]]]]), "local-kind"),
        (wire([14, 5]), "bad-message"),
        (wire([14]), "bad-message"),
        (wire([14, 5, [raw_item(MEMBER)] * 17]), "bad-message"),
        (wire([14, 5, [], "x" * 201]), "bad-message"),
        (wire([14, "5", []]), "bad-message"),
    ],
)  # fmt: skip
def test_malformed_message_is_refused_with_the_reason(data, reason):
    assert reason_of(data) == reason


def test_one_malformed_message_invalidates_the_whole_datagram():
    assert reason_of(wire([4, 7], [4, "x"])) == "bad-message"


def test_nesting_is_accepted_only_up_to_the_depth_limit():
    deepest = b"\xc0"
    for _ in range(6):  # the array of messages and the message are the other two
        deepest = b"\x91" + deepest
    assert decode_messages(b"\x91\x92\x63" + deepest) == []
    assert reason_of(b"\x91\x92\x63\x91" + deepest) == "too-deep"


BAD_ITEMS = {
    "id too short": {1: A[:15]},
    "negative incarnation": {2: -1},
    "counter beyond 63 bits": {3: 2**63},
    "writer too long": {4: A + b"x"},
    "dead that is a number": {5: 1},
    "origin missing": {6: None},
    "negative sequence": {7: -1},
    "no body": {8: None},
    "body of another kind": {8: [1, 2, 3]},
    "kind that is a bool": {0: True},
    "kind that is negative": {0: -1},
    "dead member": {5: True},
}


@pytest.mark.parametrize("changes", BAD_ITEMS.values(), ids=BAD_ITEMS.keys())
def test_record_with_an_invalid_field_is_refused(changes):
    raw = raw_item(MEMBER)
    for index, value in changes.items():
        raw[index] = value
    for local in (False, True):
        with pytest.raises(WireError) as caught:
            decode_item(msgpack.packb(raw), local=local)
        assert caught.value.reason == "bad-item"
    assert reason_of(wire([8, [raw]])) == "bad-item"


@pytest.mark.parametrize("size", [4, 5, 6, 15, 16])
@pytest.mark.parametrize(
    "make",
    [
        lambda ip: Item(Kind.MEMBER, A, Version(1, 0, B), MemberFacts("n", ip, 7947, B)),
        lambda ip: Item(Kind.HOST, A, Version(0, 1, B), HostFacts("n", ip, 4789, 1500)),
        lambda ip: Item(
            Kind.ENDPOINT,
            A,
            Version(1, 1, B),
            Endpoint(A, B, "n", 7, (bytes(4), ip), bytes(6), "eth0"),
            False,
            B,
            1,
        ),
        lambda ip: Item(Kind.RECORD, A, Version(0, 1, B), DnsRecord("n", ip)),
    ],
    ids=["member", "host", "endpoint", "record"],
)
def test_addresses_have_exactly_4_or_16_bytes(make, size):
    data = encode_item(make(bytes(size)))
    if size in (4, 16):
        assert decode_item(data) == make(bytes(size))
    else:
        with pytest.raises(WireError, match="neither 4 nor 16"):
            decode_item(data)


@pytest.mark.parametrize(
    "item",
    [
        Item(Kind.GRANT, A, Version(0, 0, b""), None, True),
        Item(Kind.HOST, A, Version(0, 1, B), Released(A, 5), True),
        Item(Kind.ENDPOINT, A, Version(1, 1, B), None, True),
        Item(Kind.ATTACHMENT, A, Version(1, 1, B), Released(A, 5), True),
        Item(Kind.ATTACHMENT, A, Version(1, 1, B), None, False),
    ],
    ids=[
        "dead grant",
        "dead host",
        "dead endpoint without body",
        "dead attachment with body",
        "attachment without",
    ],
)
def test_record_body_must_match_its_kind_and_tombstone_flag(item):
    with pytest.raises(WireError) as caught:
        decode_item(encode_item(item), local=True)
    assert caught.value.reason == "bad-item"


def test_network_labels_are_limited_in_count_length_and_type():
    def with_labels(labels) -> bytes:
        raw = raw_item(NETWORK)
        raw[8][11] = labels
        return msgpack.packb(raw)

    full = {str(n): "x" for n in range(64)}
    assert decode_item(with_labels(full)).body.labels == full
    for labels in (
        {"k" * 256: ""},
        {"k": "v" * 1025},
        {b"k": "v"},
        {"k": 5},
        {"k": {"k": "v"}},
        {str(n): "" for n in range(65)},
    ):
        with pytest.raises(WireError):
            decode_item(with_labels(labels))


# --- nothing but WireError --------------------------------------------------------------------------------
_SCALARS = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.binary(max_size=20)
    | st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
)
_ANYTHING = st.recursive(
    _SCALARS,
    lambda inner: st.lists(inner, max_size=10) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=12,
)


def only_wire_errors(data: bytes) -> None:
    for decode in (decode_messages, decode_item, lambda raw: decode_item(raw, local=True)):
        with contextlib.suppress(WireError):
            decode(data)


@given(st.binary(max_size=200))
def test_decoding_random_bytes_raises_only_wire_errors(data):
    only_wire_errors(data)


@given(
    st.lists(st.one_of(_ANYTHING, st.tuples(st.integers(0, 20), _ANYTHING, _ANYTHING, _ANYTHING)), max_size=4)
)
def test_decoding_random_msgpack_objects_raises_only_wire_errors(value):
    only_wire_errors(msgpack.packb(value))


@given(MESSAGES, st.data())
def test_decoding_a_mutated_message_raises_only_wire_errors(message, data):
    raw = msgpack.unpackb(encode_message(message))
    where = raw
    while True:
        index = data.draw(st.integers(0, len(where) - 1))
        if not isinstance(where[index], list) or not where[index] or data.draw(st.booleans()):
            break
        where = where[index]
    where[index] = data.draw(_ANYTHING)
    only_wire_errors(wire(raw))


@given(GOSSIPED_ITEMS | LOCAL_ITEMS, st.data())
def test_decoding_a_corrupted_record_raises_only_wire_errors(item, data):
    encoded = bytearray(encode_item(item))
    for _ in range(data.draw(st.integers(1, 3))):
        encoded[data.draw(st.integers(0, len(encoded) - 1))] ^= data.draw(st.integers(1, 255))
    only_wire_errors(bytes(encoded))


@given(st.lists(MESSAGES, min_size=1, max_size=3))
def test_truncated_message_is_refused_at_every_length(messages):
    data = join_messages([encode_message(message) for message in messages])
    for size in range(len(data)):
        assert reason_of(data[:size]) == "not-msgpack"


def test_input_above_the_maximum_payload_size_is_refused():
    assert reason_of(b"\x91\x92\x63\xc6\x00\x02\x00\x00" + bytes(1 << 17)) == "not-msgpack"


def test_largest_announcement_and_block_reply_round_trip():
    stamps = tuple(Stamp(4, A, Version(2**63 - 1, 2**63 - 1, B)) for _ in range(1024))
    assert decode_messages(join_messages([encode_message(Announce(stamps))])) == [Announce(stamps)]
    grant = Item(Kind.GRANT, A, Version(0, 0, b""), Grant(A, 0, 64, B, A, A, (A, B)))
    assert decode_messages(join_messages([encode_message(BlockAnswer(1, (grant,) * 16))])) == [
        BlockAnswer(1, (grant,) * 16)
    ]


def test_attachment_with_a_long_request_round_trips():
    attachment = Attachment("boot", 5, "/run/netns/x", "eth0", "mh1", "mp1", "r" * 4096)
    item = Item(Kind.ATTACHMENT, A, Version(1, 1, B), attachment)
    assert decode_item(encode_item(item), local=True) == item


def test_minimum_and_maximum_incarnations_round_trip():
    messages = [Suspect(A, 2**63 - 1, B, FACTS), Ack(0, A, View(0, 0))]
    assert decode_messages(join_messages([encode_message(message) for message in messages])) == messages


def test_record_too_large_to_forward_is_refused_on_receipt():
    """A stream's blob has room for a little more than the largest item."""
    labels = {f"{n:03d}": "x" * 1021 for n in range(64)}
    while True:
        item = msgspec.structs.replace(NETWORK, body=msgspec.structs.replace(NETWORK.body, labels=labels))
        try:
            encode_item(item)
        except BadRequest:
            break
        labels = {f"{key}x": value for key, value in labels.items()}
    blob = join_messages([encode_message(Done()), encode_message(News((MEMBER, item)))])
    assert len(blob) < STREAM_BLOB_MAX_BYTES
    with pytest.raises(WireError, match="too large"):
        decode_messages(blob)


@pytest.mark.parametrize("count", [15, 16, 256])
def test_update_with_up_to_256_records_round_trips(count):
    assert decode_messages(join_messages([encode_news_message([encode_item(MEMBER)] * count)])) == [
        News((MEMBER,) * count)
    ]


def test_mtu_probe_below_the_minimum_padded_size_is_refused():
    assert len(encode_mtu_probe(1, 263)) == 263
    with pytest.raises(ValueError, match="no padded probe has 262 bytes"):
        encode_mtu_probe(1, 262)


def test_maximum_size_record_and_payload_are_accepted():
    item, blob = msgpack.packb([255, A, 0, 0, b"", False, A, 0, bytes(65488)]), wire([99, bytes(69624)])
    assert (len(item), len(blob)) == (ITEM_MAX_BYTES, STREAM_BLOB_MAX_BYTES)
    assert encode_item(decode_item(item, local=True)) == item
    assert decode_messages(blob) == []


def test_decoded_endpoints_share_common_values_in_memory():
    values = operator.attrgetter("origin", "version.writer", "body.network", "body.host", "body.ifname")
    one, other = (values(decode_item(encode_item(ENDPOINT))) for _ in range(2))
    assert list(map(operator.is_, one, other)) == [True] * 5


@pytest.mark.parametrize("added", [7, msgpack.ExtType(1, b""), [[[[[[[[0]]]]]]]]])
def test_ping_with_an_unknown_field_obeys_the_usual_decoding_limits(added):
    data = msgpack.packb([[1, 5, bytes(16), [1, 1], added]])
    if added == 7:
        assert decode_messages(data) == [Ping(5, bytes(16), View(1, 1))]
    else:
        with pytest.raises(WireError):
            decode_messages(data)


def test_the_records_of_different_members_share_one_list_of_capabilities():
    one, other = (decode_item(encode_item(absent_member(number))).body for number in (1, 2))
    assert one.features
    assert one.features is other.features
