import pytest

from meshd.core.state.networks.allowed import allowed, parse
from meshd.errors import BadRequest


def test_words_are_read_in_any_order_and_once():
    assert parse("dhcp-server , forwarding,forwarding") == ("forwarding", "dhcp-server")


@pytest.mark.parametrize("text", ["", "everything", "forwarding,", "forwarding;dhcp-server"])
def test_a_word_that_means_nothing_is_refused_naming_all_that_do(text):
    with pytest.raises(BadRequest) as refused:
        parse(text)
    assert refused.value.hint == "known: forwarding, router-advertisements, dhcp-server"


def test_the_network_and_the_endpoint_each_allow_something_and_unknown_words_nothing():
    assert allowed({"allow": "forwarding,teleporting"}, ("dhcp-server",)) == {"forwarding", "dhcp-server"}
    assert allowed({}) == frozenset()


def test_a_word_beside_a_space_allows_what_it_says():
    assert allowed({"allow": "dhcp-server , forwarding"}) == {"forwarding", "dhcp-server"}
