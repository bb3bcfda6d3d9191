"""The states of `meshctl network fdb`, on a real kernel that no reconciler repairs."""

import pytest
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.changes.diff import diff
from meshd.core.plan.changes.findings import list_kernel_differences
from meshd.core.plan.desired import desired_kernel_state
from meshd.features.diagnose.fdb import NetworkEntries
from meshd.model import Service, text_mac
from tests.kernel.onehost import FRIEND, MARK, ME, NETWORK, end, ip

VXLAN, BRIDGE = names.vxlan(NETWORK), names.bridge(NETWORK)
REMOTE = text_mac(names.endpoint_mac(end(3)))
OTHER = "02:00:00:00:00:77"


def entries(host, view=None):
    listing = NetworkEntries(view or host.view, NETWORK, {ME: "here", FRIEND: "friend"})
    return [*listing.compare(host.host.call(host.kernel.dump, MARK))]


def marked(host, view=None):
    rows = (row for row in entries(host, view) if row.state != "ok")
    return [(row.state, row.entry, row.name, row.mac, row.tunnel, row.expected) for row in rows]


def diff_states(host):
    found = list_kernel_differences(desired_kernel_state(host.view), host.host.call(host.kernel.dump, MARK))
    kinds = ("fdb", "neigh", "neighbour")
    return [state for state, findings in found.items() for each in findings if each.object in kinds]


@pytest.mark.parametrize("family, tunnel", [(4, "192.0.2.2"), (6, "2001:db8::2")])
def test_programmed_entries_are_ok_and_name_their_endpoint(site, family, tunnel):
    rows = entries(site(family))
    assert {row.state for row in rows} == {"ok"}
    assert [(row.name, row.host, row.entry, row.ip, row.tunnel) for row in rows] == [
        ("e1", "here", "bridge", None, None),
        ("e2", "here", "bridge", None, None),
        ("e3", "friend", "vxlan", None, tunnel),
        ("e3", "friend", "bridge", None, tunnel),
        ("e3", "friend", "neighbour", "10.77.0.13", tunnel),
        ("e3", "friend", "neighbour", "fd77::13", tunnel),
    ]


WRONG_TUNNEL = ("stale", "vxlan", "e3", REMOTE, "192.0.2.9", "dst 192.0.2.2")
WRONG_MAC = ("stale", "neighbour", "e3", OTHER, "192.0.2.2", f"lladdr {REMOTE}")
CHANGES = {
    "deleted FDB entry": (
        f"bridge fdb del {REMOTE} dev {VXLAN} self",
        [("missing", "vxlan", "e3", REMOTE, "192.0.2.2", None)],
        ["missing"],
    ),
    "deleted neighbour": (
        f"ip neigh del fd77::13 dev {BRIDGE}",
        [("missing", "neighbour", "e3", REMOTE, "192.0.2.2", None)],
        ["missing"],
    ),
    "wrong tunnel": (
        f"bridge fdb replace {REMOTE} dev {VXLAN} dst 192.0.2.9 self extern_learn", [WRONG_TUNNEL], ["missing"],
    ),
    "wrong tunnel without meshd's flag": (
        f"bridge fdb replace {REMOTE} dev {VXLAN} dst 192.0.2.9 self", [WRONG_TUNNEL], ["missing", "foreign"],
    ),
    "wrong MAC": (
        f"ip neigh replace 10.77.0.13 dev {BRIDGE} lladdr {OTHER} nud permanent", [WRONG_MAC], ["missing", "foreign"],
    ),
    "unwanted entry": (
        f"bridge fdb add {OTHER} dev {VXLAN} dst 192.0.2.9 self extern_learn",
        [("stale", "vxlan", None, OTHER, "192.0.2.9", None)],
        ["stale"],
    ),
    "foreign bridge entry": (
        f"bridge fdb add {OTHER} dev {VXLAN} master static",
        [("foreign", "bridge", None, OTHER, None, None)],
        ["foreign"],
    ),
    "foreign flood entry": (
        f"bridge fdb append 00:00:00:00:00:00 dev {VXLAN} dst 192.0.2.9 self",
        [("foreign", "vxlan", None, "00:00:00:00:00:00", "192.0.2.9", None)],
        ["foreign"],
    ),
    "learned neighbour": (f"ip neigh add 10.77.0.11 dev {BRIDGE} lladdr {OTHER} nud reachable", [], []),
    "ended container": (f"ip link del {names.veth(end(1))}", [], []),
    "deleted VXLAN device": (
        f"ip link del {VXLAN}",
        [("missing", entry, "e3", REMOTE, "192.0.2.2", None) for entry in ("vxlan", "bridge")],
        ["missing", "missing"],
    ),
}  # fmt: skip
"""A command, the entries that it marks, and the states that `meshctl diff` then lists."""


@pytest.mark.parametrize("command, expected, in_diff", CHANGES.values(), ids=CHANGES)
def test_changed_entry_is_marked_if_diff_lists_it(site, command, expected, in_diff):
    host = site()
    host.host.run(*command.split())
    assert marked(host) == expected
    assert diff_states(host) == in_diff


def test_endpoint_of_an_unknown_host_is_missing(site):
    host = site()
    unknown = replace(
        host.view.endpoints[end(3)], host=bytes(16), name="e4", mac=bytes.fromhex("020000000077")
    )
    view = replace(host.view, endpoints={**host.view.endpoints, end(4): unknown})
    assert marked(host, view) == [("missing", "vxlan", "e4", OTHER, None, None)]


def test_flood_and_service_entries_are_ok_and_name_their_purpose(site):
    host = site()
    shop = Service(NETWORK, "shop", 9, (ip("10.77.0.9"),), ME)
    networks = {NETWORK: replace(host.view.networks[NETWORK], broadcast=True)}
    view = replace(host.view, networks=networks, services={end(9): shop}, served={NETWORK: True})
    have = host.host.call(host.kernel.dump, MARK).ours
    assert host.host.call(host.kernel.apply, diff(desired_kernel_state(view), have, deletions=True)) == []
    rows = [row for row in entries(host, view) if row.purpose != "endpoint"]
    assert [(row.state, row.purpose, row.name, row.host, row.entry) for row in rows] == [
        ("ok", "flood", None, "friend", "vxlan"),
        ("ok", "service", None, None, "bridge"),
        ("ok", "service", None, "friend", "vxlan"),
        ("ok", "service", None, "friend", "bridge"),
        ("ok", "service", "shop", None, "neighbour"),
    ]
