"""What meshd reads out of a resolver's reply."""

import random

import dns.message
import dns.opcode
import dns.rcode
import dns.rrset
import pytest

from meshd.features.dns import answers

ONE, TWO = bytes((203, 0, 113, 1)), bytes((203, 0, 113, 2))


def reply(name, *records, additional=()):
    made = dns.message.make_response(dns.message.make_query(name, "A"))
    for section, texts in ((made.answer, records), (made.additional, additional)):
        for text in texts:
            owner, ttl, kind, data = text.split(maxsplit=3)
            section.append(dns.rrset.from_text(owner, int(ttl), "IN", kind, data))
    return made


def test_a_chain_of_cnames_is_followed_in_any_order_and_case():
    made = reply("API.example.com", "edge.cdn.test. 20 A 203.0.113.1", "lb.cdn.test. 60 CNAME Edge.cdn.test.",
                 "api.example.com. 300 CNAME lb.cdn.test.", "edge.cdn.test. 20 AAAA 2001:db8::1")  # fmt: skip
    name, aliases, addresses = answers.read(made.to_wire())
    assert (name, aliases) == ("api.example.com", {"lb.cdn.test": 300, "edge.cdn.test": 60})
    assert addresses == {ONE: 20, bytes.fromhex("20010db8" + "00" * 11 + "01"): 20}


def test_records_that_the_name_does_not_lead_to_are_ignored():
    made = reply(
        "a.test", "a.test. 5 A 203.0.113.1", "b.test. 5 A 203.0.113.2", additional=["a.test. 5 A 203.0.113.3"]
    )
    assert answers.read(made.to_wire()).addresses == {ONE: 5}


def test_a_loop_of_cnames_has_no_address():
    made = reply("a.test", "a.test. 5 CNAME b.test.", "b.test. 5 CNAME a.test.")
    assert answers.read(made.to_wire()).addresses == {}


def test_a_dot_within_a_label_does_not_separate_labels():
    assert not answers.read(reply(r"x.api\.example.com").to_wire()).name.endswith(".example.com")


@pytest.mark.parametrize("spoil", [
    lambda made: made.set_rcode(dns.rcode.FORMERR), lambda made: made.set_opcode(dns.opcode.UPDATE),
    lambda made: setattr(made, "flags", 0),
])  # fmt: skip
def test_only_a_successful_reply_to_a_query_counts(spoil):
    spoil(made := reply("a.test", "a.test. 5 A 203.0.113.1"))
    assert answers.read(made.to_wire()) is None


def test_damaged_replies_raise_nothing():
    whole, dice = (
        reply("a.test", "a.test. 5 CNAME b.test.", "b.test. 5 A 203.0.113.2").to_wire(),
        random.Random(1),
    )
    assert answers.read(whole).addresses == {TWO: 5}
    assert not any(answers.read(whole[:end]) for end in range(len(whole)))
    assert answers.read(whole[:12] + b"\xc0\x0c" + whole[14:]) is None  # a name that points at itself
    for _ in range(2000):
        damaged = bytearray(whole)
        damaged[dice.randrange(len(whole))] = dice.choice((0xC0, 12, dice.randrange(256)))
        found = answers.read(bytes(damaged))
        assert found is None or all(len(ip) == 4 for ip in found.addresses)
