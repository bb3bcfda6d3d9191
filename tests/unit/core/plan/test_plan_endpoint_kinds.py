"""What an endpoint stands for, by its interface name."""

import pytest

from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.model import Endpoint

NETWORK = bytes.fromhex("0123abcd") * 4


@pytest.mark.parametrize(
    ("ifname", "kind"),
    [
        ("eth0", EndpointKind.CONTAINER),
        ("eth", EndpointKind.DOCKER),
        ("meshd-guest", EndpointKind.GUEST),
        ("meshd-client", EndpointKind.CLIENT),
        ("mox0123abcd", EndpointKind.HOST),
        ("ms0123abcd", EndpointKind.LAN_HOST),
        ("mox0123abce", EndpointKind.CONTAINER),  # the device of another network
    ],
)
def test_kind_follows_from_the_names_that_every_release_records(ifname, kind):
    endpoint = Endpoint(NETWORK, b"h" * 16, "web", 2, (bytes(4),), bytes(6), ifname=ifname)
    assert kind_of(endpoint) is kind
