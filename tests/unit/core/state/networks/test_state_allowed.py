import pytest

from meshd.core.state.networks.allowed import effective_permissions, parse_permissions
from meshd.errors import BadRequest


def test_allow_option_ignores_order_and_duplicates():
    assert parse_permissions("dhcp-server , forwarding,forwarding") == ("forwarding", "dhcp-server")


@pytest.mark.parametrize("text", ["", "everything", "forwarding,", "forwarding;dhcp-server"])
def test_unknown_allow_value_is_refused_with_the_valid_values(text):
    with pytest.raises(BadRequest) as refused:
        parse_permissions(text)
    assert refused.value.hint == "known: forwarding, router-advertisements, dhcp-server"


def test_network_and_endpoint_allow_options_are_combined_ignoring_unknown_values():
    assert effective_permissions({"allow": "forwarding,teleporting"}, ("dhcp-server",)) == {
        "forwarding",
        "dhcp-server",
    }
    assert effective_permissions({}) == frozenset()


def test_allow_option_ignores_spaces_around_values():
    assert effective_permissions({"allow": "dhcp-server , forwarding"}) == {"forwarding", "dhcp-server"}
