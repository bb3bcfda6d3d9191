"""The allowed and denied flows between services, as `meshctl map` draws them."""

from collections.abc import Iterable
from typing import Any

from meshctl.client import Client
from meshctl.listing import Record

FLOWS_MAX = 30  # maximum number of flows drawn for one network
PORTS_MAX = 4  # maximum number of ports listed for one flow
# The sort order of flows. Only the first FLOWS_MAX are drawn, so allowed flows are the first to be omitted.
VERDICTS = ("dropped", "audit", "allowed")
COMPOSE_LABELS = ("com.docker.compose.project", "com.docker.compose.service")


def fetch_policy_flows(client: Client) -> dict[str, Any]:
    """Fetch the allowed and denied flows of all networks that have isolated endpoints."""
    entries = client.get("policy")
    if all(entry["kind"] == "rule" for entry in entries):
        return {"networks": [], "warnings": []}
    denied = client.get("policy", "denied")
    return {
        "networks": group_rules_and_denials(entries, denied["flows"], client.get("services")),
        "warnings": denied["warnings"],
    }


def group_rules_and_denials(
    entries: list[Record], denied: list[Record], services: Iterable[Record]
) -> list[Record]:
    """Group each isolated network's rules and denied flows by source, destination and verdict."""
    names = {
        (each["network"], ",".join(each["selector"])): each["name"] for each in services if each["selector"]
    }
    networks: dict[str, Record] = {}
    flows: dict[tuple[str, str, str, str], Record] = {}

    def add(network: str, ends: Iterable[str], verdict: str, ports: list[str]) -> Record:
        source, destination = (names.get((network, end)) or _shorten_selector(end) for end in ends)
        flow = flows.setdefault(
            (network, source, destination, verdict),
            {"from": source, "to": destination, "verdict": verdict, "ports": {}, "packets": 0, "remedy": ""},
        )
        flow["ports"] |= dict.fromkeys(ports)
        return flow

    for entry in entries:
        if entry["kind"] == "rule":
            add(entry["network"], (entry["from"], entry["to"]), "allowed", entry["ports"] or ["all"])
        else:
            network = networks.setdefault(
                entry["network"], {"name": entry["network"], "isolated": [], "flows": []}
            )
            network["isolated"].append(
                f"{_shorten_selector(entry['select'])} ({entry['direction']}{', audit' * entry['audit']})"
            )
    for each in denied:
        ends = each["from_selector"] or each["from"], each["to_selector"] or each["to"]
        flow = add(each["network"], ends, each["verdict"], [each["port"]])
        flow["packets"] += each["packets"]
        for key, pick in (("first_seen", min), ("last_seen", max)):
            flow[key] = pick(filter(None, (flow.get(key), each.get(key))), default=None)
        flow["remedy"] = flow["remedy"] or each.get("wider_remedy") or each["remedy"]
    for (name, *_), flow in sorted(flows.items(), key=lambda each: VERDICTS.index(each[1]["verdict"])):
        if name in networks:
            ports = [*flow["ports"]]
            more = f" +{len(ports) - PORTS_MAX}" if ports[PORTS_MAX:] else ""
            networks[name]["flows"].append({**flow, "ports": " ".join(ports[:PORTS_MAX]) + more})
    return [
        {**network, "flows": network["flows"][:FLOWS_MAX], "total": len(network["flows"])}
        for network in networks.values()
    ]


def _shorten_selector(selector: str) -> str:
    """Shorten a selector for the diagram. Compose's labels become PROJECT/SERVICE, with * for any."""
    labels = dict(each.partition("=")[::2] for each in selector.split(","))
    if "=" in selector and labels.keys() <= {*COMPOSE_LABELS}:
        return "/".join(labels.get(key, "*") for key in COMPOSE_LABELS)
    return selector.removeprefix("name:")
