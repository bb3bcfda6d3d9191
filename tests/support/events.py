"""Sample endpoints, and a reader of a cluster's events."""

from meshd.model import (
    Endpoint,
    MemberFacts,
)
from tests.support.single import PEER

NET = b"n" * 16
ABOUT = MemberFacts("p", bytes((192, 0, 2, 2)), 7947, b"s" * 16)


def events(cluster, *left_out):
    said = [
        {key: event[key] for key in event if key not in ("seq", "time")} for event in cluster.events.recent()
    ]
    return [event for event in said if event["kind"] not in left_out]


def endpoint(number, host=PEER):
    return Endpoint(NET, host, f"e{number}", number, (bytes((10, 1, 0, number)),), b"\2" + bytes(5), "eth0")
