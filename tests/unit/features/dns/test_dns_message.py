"""Parsing queries and building replies, checked against dnspython."""

from collections import Counter

import dns.flags
import dns.message
import dns.name
import dns.rdatatype
import dns.update
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.features.dns import message
from meshd.features.dns.message import Answer, Reply, address_from_ptr_name, pack_name, pack_record, read

LABEL = st.text("abcXYZ019-_", min_size=1, max_size=63)
NAME = st.lists(LABEL, min_size=1, max_size=6).filter(lambda labels: len(".".join(labels)) < 250)
TYPES = st.sampled_from(["A", "AAAA", "PTR", "MX", "TXT", "ANY"])


def query(name="web", kind="A", **more):
    return dns.message.make_query(name, kind, **more)


def answer(request, code, ips=(), most=None):
    question = read(request)
    records = [pack_record(message.A, 5, ip) for ip in ips]
    return Reply(question, Answer(code, records), most or question.size).pack(request)


@given(labels=NAME, kind=TYPES, edns=st.none() | st.integers(0, 65535))
def test_what_dnspython_asks_is_read_as_it_was_meant(labels, kind, edns):
    asked = query(".".join(labels), kind, use_edns=0 if edns is not None else False, payload=edns or 0)
    question = read(asked.to_wire())
    assert question.name == ".".join(labels).lower()
    assert question.type == dns.rdatatype.from_text(kind)
    assert question.edns == (None if edns is None else 0)
    assert question.size == min(max(edns or 0, message.PLAIN_MAX_BYTES), message.EDNS_MAX_BYTES)


@given(labels=NAME, edns=st.booleans(), ips=st.sets(st.binary(min_size=4, max_size=4), max_size=100))
def test_dnspython_reads_every_answer_and_takes_it_for_one_to_its_question(labels, edns, ips):
    asked = query(".".join(labels), use_edns=edns)
    question = read(asked.to_wire())
    packet = answer(asked.to_wire(), message.NOERROR, ips)
    assert len(packet) <= question.size
    reply = dns.message.from_wire(packet)
    assert asked.is_response(reply)
    assert reply.edns == (0 if edns else -1)
    told = [bytes(map(int, each.to_text().split("."))) for found in reply.answer for each in found]
    assert set(told) <= {*ips}
    assert bool(reply.flags & dns.flags.TC) == (len(packet) + 16 > question.size and len(told) < len({*ips}))


@given(packet=st.binary(max_size=600))
def test_no_packet_upsets_the_reader(packet):
    found = read(packet)
    if found is not None:
        assert dns.message.from_wire(packet, ignore_trailing=True).question


@given(cut=st.integers(0, 40), flip=st.integers(0, 400), value=st.integers(0, 255))
def test_a_damaged_question_is_read_as_dnspython_reads_it_or_not_at_all(cut, flip, value):
    packet = bytearray(query("web.blue.mesh.internal", use_edns=0).to_wire())
    packet[flip % len(packet)] = value
    packet = bytes(packet[: len(packet) - cut])
    found = read(packet)
    if found is None:
        return
    judged = dns.message.from_wire(packet)
    assert found.type == judged.question[0].rdtype
    assert found.section == packet[12 : 12 + len(found.section)]


def test_answers_and_what_is_no_question_are_not_answered():
    """Two servers would answer each other for ever."""
    asked = query()
    assert read(dns.message.make_response(asked).to_wire()) is None
    twice = query()
    twice.question += query("db").question
    assert read(twice.to_wire()) is None
    assert read(b"") is None


@pytest.mark.parametrize("ip", ["192.0.2.7", "2001:db8::7", "fd53::53", "fd01:2345:6789:abce::"])
def test_a_reversed_address_is_read(ip):
    import ipaddress

    import dns.reversename

    name = dns.reversename.from_address(ip).to_text().rstrip(".")
    assert address_from_ptr_name(name) == ipaddress.ip_address(ip).packed


@pytest.mark.parametrize(
    "name",
    ["", "web", "in-addr.arpa", "1.2.0.192.in-addr", "300.2.0.192.in-addr.arpa", "x.2.0.192.in-addr.arpa",
     "0001.2.0.192.in-addr.arpa", "1.2.0.192.example.org", "1.1.2.0.192.in-addr.arpa", "0." * 32 + "ip6.int",
     "0." * 33 + "ip6.arpa",
     "0x1.2.0.192.in-addr.arpa", "1.0.ip6.arpa", "g" + ".0" * 31 + ".ip6.arpa", "00" + ".0" * 31 + ".ip6.arpa"],
)  # fmt: skip
def test_other_names_ask_for_no_address(name):
    assert address_from_ptr_name(name) is None


def test_a_name_is_packed_as_dnspython_packs_it():
    assert pack_name("Web_1.blue.mesh.internal") == dns.name.from_text("Web_1.blue.mesh.internal").to_wire()
    for wrong in ("", "a..b", "a" * 64, ".".join(["a" * 60] * 5)):
        with pytest.raises(ValueError):
            pack_name(wrong)


PLAIN, EDNS = (query(id=7, use_edns=edns).to_wire() for edns in (False, 0))


def changed(packet, at, value):
    return packet[:at] + bytes([value]) + packet[at + 1 :]


def asking(*lengths):
    """Return a question for a name with labels of these lengths."""
    return PLAIN[:12] + b"".join(bytes([length]) + b"a" * length for length in lengths) + PLAIN[-5:]


def test_a_question_is_read_only_where_every_part_is_in_its_place():
    wrong = {
        "no question": changed(PLAIN, 5, 0),
        "an answer": changed(PLAIN, 7, 1),
        "an authority": changed(PLAIN, 9, 1),
        "two additional records": changed(EDNS, 11, 2),
        "another class": changed(PLAIN, 20, 3),
        "OPT with a name": changed(EDNS, 21, 1),
        "not OPT": changed(EDNS, 23, 250),
        "long label": asking(64),
        "long name": asking(63, 63, 63, 62),
        "more behind the question": PLAIN + b"\0",
        "more behind OPT": EDNS + b"\0",
        **{f"{size} bytes": EDNS[:size] for size in range(len(EDNS))},
    }
    assert [why for why, packet in wrong.items() if read(packet)] == []
    assert len(read(asking(63, 63, 63, 61)).name) == 253
    assert read(changed(EDNS, 31, 4) + bytes(4)) == (0x0100, "web", 1, PLAIN[12:], 1232, 0, 0)


def test_a_request_has_a_whole_header_that_is_no_answers():
    assert [*map(message.is_request, (PLAIN[:12], PLAIN[:11], changed(PLAIN, 2, 0x81)))] == [
        True,
        False,
        False,
    ]


def test_an_answer_repeats_the_flags_that_are_the_askers_and_says_what_this_server_takes():
    reply = dns.message.from_wire(answer(query(flags=0x013F, payload=4096).to_wire(), message.NXDOMAIN))
    assert (dns.flags.to_text(reply.flags), reply.rcode(), reply.payload) == ("QR AA RD RA CD", 3, 1232)


@pytest.mark.parametrize(
    ("asked", "records", "most", "told"),
    [(PLAIN, 99, None, 30), (EDNS, 99, None, 75), (EDNS, 2, 64, 2), (EDNS, 2, 63, 1)],
    ids=["plain", "edns", "just fits", "a byte short"],
)
def test_an_answer_has_the_records_that_fit_and_says_whether_there_are_more(asked, records, most, told):
    some = [number.to_bytes(4) for number in range(records)]
    reply = dns.message.from_wire(answer(asked, message.NOERROR, some, most=most))
    assert (len(reply.answer[0]), reply.answer[0].ttl, bool(reply.flags & dns.flags.TC)) == (
        told,
        5,
        told < records,
    )


def test_the_longest_name_and_the_highest_address_are_valid():
    longest = ".".join(["a" * 63] * 3 + ["b" * 59, "c"])
    assert len(pack_name(longest)) == 255
    with pytest.raises(ValueError):
        pack_name(longest + "c")
    assert address_from_ptr_name("255.0.0.10.in-addr.arpa") == bytes((10, 0, 0, 255))


@pytest.mark.parametrize("dnssec", [False, True])
def test_the_do_bit_is_echoed_and_unknown_edns_flags_are_not(dnssec):
    asked = query(use_edns=0, ednsflags=0x8001 if dnssec else 0x0001)
    assert dns.message.from_wire(answer(asked.to_wire(), message.NOERROR)).ednsflags == 0x8000 * dnssec


def test_an_error_can_be_sent_for_any_request():
    for asked in (query(use_edns=0), dns.update.UpdateMessage("example.org")):
        reply = dns.message.from_wire(message.error(asked.to_wire(), message.REFUSED))
        assert asked.is_response(reply)
        assert (reply.rcode(), reply.flags & dns.flags.AA) == (message.REFUSED, 0)


@pytest.mark.parametrize("replicas", [2, 12, 100])
def test_every_record_comes_first_equally_often_also_in_truncated_replies(replicas):
    records = [pack_record(message.A, 5, number.to_bytes(4)) for number in range(replicas)]
    reply = Reply(read(PLAIN), Answer(message.NOERROR, records), 512)
    firsts = [reply.pack(PLAIN)[len(PLAIN) : len(PLAIN) + 16] for _ in range(40 * replicas)]
    assert Counter(firsts) == dict.fromkeys(records, 40)
    assert len(set(firsts[::2])) > replicas / 2, "a client that sends every second query sees more than half"
