"""What services write into the kernel when the affinity map or the set of reset connections is full."""

from meshd.core.plan.changes.stale_flows import ConntrackEntry, TcpConnection
from meshd.core.plan.elements import SetSpec
from meshd.core.plan.rulesets import Ruleset
from meshd.features.services.balancing import poolrules, resets
from meshd.features.services.balancing.pins import AffinityPin, plan_adoption
from meshd.features.services.balancing.pools import AffinityBackends

OLD, NEW, GONE = 1, 2, 3
CHOICES = AffinityBackends({OLD: b"", NEW: b""}, [NEW] * poolrules.AFFINITY_SLOTS)
KNOWN = {(4, OLD): CHOICES, (4, NEW): CHOICES}


def pin(caller, backend):
    return AffinityPin(4, caller, 7, backend, 100)


def test_received_pins_replace_own_ones_but_are_added_only_while_there_is_room(monkeypatch):
    monkeypatch.setattr(poolrules, "PINS_MAX", 3)
    own = [pin(1, NEW), pin(2, OLD)]
    received = [pin(5, GONE), pin(4, OLD), pin(3, OLD), pin(2, OLD), pin(1, OLD)]
    assert plan_adoption(own, received, KNOWN) == [(pin(1, NEW), pin(1, OLD)), (None, pin(4, OLD))]


def test_only_open_connections_count_towards_the_limit_on_resets(monkeypatch):
    monkeypatch.setattr(resets, "REMEMBERED_MAX", 2)
    client, service, backend = (bytes((10, 0, 0, last)) for last in (1, 2, 3))
    entry = ConntrackEntry(6, client, service, 80, backend, 80, client, True)
    connections = [TcpConnection(entry, port, True, port >= 5, b"") for port in range(10)]
    ruleset = Ruleset(
        "services", {"ended4": SetSpec("inet", ("ipv4_addr", "inet_service") * 2)}, {"inet": ""}
    )
    keys = resets.ResetConnections(ruleset).keys_of(connections)
    assert keys == [ruleset.key("ended4", client, port, service, 80) for port in (5, 6)]
