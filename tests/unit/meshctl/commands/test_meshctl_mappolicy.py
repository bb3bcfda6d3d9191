"""The flows that the map draws."""

from meshctl.commands import mappolicy
from tests.support.answers_policy import DENIED, ENTRIES, SERVICES


def test_flows_are_merged_by_service_and_verdict_with_the_denied_ones_first():
    (network,) = mappolicy.group_rules_and_denials(ENTRIES, DENIED, SERVICES)
    assert network["isolated"] == ["* (ingress)", "app=worker (egress, audit)"]
    assert [
        (each["from"], each["to"], each["verdict"], each["ports"], each["packets"])
        for each in network["flows"]
    ] == [
        ("cache", "db", "dropped", "5432/tcp", 1400),
        ("web", "db", "dropped", "22/tcp", 3),
        ("app=worker", "203.0.113.9", "audit", "443/tcp", 52),
        ("outside", "web", "allowed", "80/tcp", 0),
        ("web", "db", "allowed", "5432/tcp icmp", 0),
        ("app=worker", "db", "allowed", "all", 0),
    ]


def test_a_port_scan_and_a_large_policy_stay_drawable():
    scan = [{**DENIED[0], "port": f"{port}/tcp"} for port in range(1, 101)]
    rules = [{**ENTRIES[2], "from": f"caller{number}"} for number in range(100)]
    (network,) = mappolicy.group_rules_and_denials(ENTRIES[:1] + rules, scan, [])
    assert (len(network["flows"]), network["total"]) == (mappolicy.FLOWS_MAX, 101)
    assert network["flows"][0]["ports"] == "1/tcp 2/tcp 3/tcp 4/tcp +96"


def test_compose_labels_are_drawn_as_project_and_service():
    shop = "com.docker.compose.project=shop"
    rule = {**ENTRIES[2], "from": shop, "to": f"{shop},com.docker.compose.service=db"}
    (network,) = mappolicy.group_rules_and_denials([ENTRIES[0], rule], [], [])
    assert [(each["from"], each["to"]) for each in network["flows"]] == [("shop/*", "shop/db")]
