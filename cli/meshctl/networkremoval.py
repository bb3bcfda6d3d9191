"""Removes a network, and prints the commands that would restore its policy and services."""

import shlex
from typing import Any

from meshctl.client import Client
from meshctl.errors import Failed
from meshctl.listing import Record
from meshctl.report import delete_or_note_missing, note, warn

SHOWN_MAX = 50  # commands printed for each kind of object; the JSON output has all
FLAGS = {
    "isolation": ("select", "egress", "audit", "reject"),
    "service": ("select", "port", "publish", "check", "https", "lan-address", "affinity", "spread"),
    "rule": ("from", "to", "except", "port"),
}
"""The flags of the command that creates each kind of object. Isolations are restored first."""
API_KEYS = {"port": "ports", "publish": "published", "lan-address": "lan_addresses"}


def remove_network(client: Client, name: str) -> dict[str, Any]:
    """Remove a network. If it had policy or services, the result's ``restore`` lists their commands."""
    commands: dict[str, list[str]] = {kind: [] for kind in FLAGS}
    problem = ""
    try:
        for entry in client.get("policy", network=name):
            commands[entry["kind"]].append(_policy_command(entry))
        commands["service"] += map(_service_command, client.get("services", network=name))
    except Failed as error:  # if the name is at fault, the removal gives the better error
        problem = error.what
    result: dict[str, Any] = delete_or_note_missing(lambda: client.delete("networks", name))
    if result["removed"] and problem:
        warn(f"any policy and services of network {name} were removed, but could not be listed: {problem}")
    if result["removed"] and any(commands.values()):
        _print_commands(name, commands)
        result["restore"] = [command for each in commands.values() for command in each]
    return result


def _print_commands(name: str, commands: dict[str, list[str]]) -> None:
    counts = (f"{len(each)} {kind}{'s' * (len(each) > 1)}" for kind, each in commands.items() if each)
    note(
        f"removed with network {name}: {', '.join(counts)}; to restore them, apply an earlier export, or run:"
    )
    for kind, each in commands.items():
        for command in each[:SHOWN_MAX]:
            note(f"  {command}")
        if len(each) > SHOWN_MAX:
            note(f"  # {kind}s not shown: {len(each) - SHOWN_MAX}")


def _policy_command(entry: Record) -> str:
    verb = "allow" if entry["kind"] == "rule" else "isolate"
    flags = _flags(entry["kind"], {**entry, "egress": entry.get("direction") == "egress"})
    return shlex.join(["meshctl", "policy", verb, entry["network"], *flags])


def _service_command(service: Record) -> str:
    if service.get("follows_label"):  # a copy of its settings would no longer follow the label
        return f"# service {service['name']} returns with the containers whose label declares it"
    flags = _flags("service", {**service, "select": service["selector"]})
    return shlex.join(["meshctl", "service", "create", service["network"], service["name"], *flags])


def _flags(kind: str, record: Record) -> list[str]:
    """Return the flags that give an object the settings in ``record``."""
    words = []
    for flag in FLAGS[kind]:
        value = record.get(API_KEYS.get(flag, flag))
        if value is True:
            words.append(f"--{flag}")
        elif value:
            for each in value if isinstance(value, list) else [value]:
                words += [f"--{flag}", each]
    return words
