"""Runs the steps of ``meshctl trace``: the path to the target and to each replica, and the name lookup."""

import os
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import click

from meshctl.client import Client
from meshctl.errors import NotFound
from meshctl.namespaces import evidence, lookup
from meshctl.namespaces.resolver import DOMAIN, MESHD
from meshctl.table import escape_unprintable

PROMPT_AFTER_S = 1.0  # by then, the daemon has either refused the trace or begun to watch
REPLICAS_MAX = 32

Json = dict[str, Any]


class Tracer:
    """Traces paths to one port. The results have the form of the daemon's verdicts."""

    def __init__(self, client: Client, port: int | None, *, udp: bool) -> None:
        self._client = client
        self._port = port
        self._udp = udp

    def trace(self, source: str, target: str) -> Json:
        """Diagnose what an application in ``source`` meets when it calls ``target``."""
        try:
            ends, reply, found = _trace(self._client, source, target, self._port, udp=self._udp)
        except NotFound as unknown:
            return self._trace_dns_name(source, target, unknown)
        extra: list[Json] = []
        called: Sequence[str] = ()
        if found["ok"] and reply:
            # "sent" is set only if IPv4 pings were answered. Packet loss would be taken for a fault of IPv6.
            if ends.get("ipv6") and reply.get("sent") and not reply.get("lost"):
                over_ipv6 = _trace(self._client, ends["source"]["id"], ends["ipv6"], 0)[2]
                extra += _failure_as_warning("IPv6", over_ipv6, "over IPv6, ")
            if ends.get("dns_name"):
                step, called = self._check_name_resolution(ends, target.rpartition("/")[2])
                extra += step
        self._trace_remaining_replicas(found, ends, ends.get("replicas", []), called)
        found["steps"] += _ambiguous_name_warning(ends, target) + extra
        return found

    def _trace_dns_name(self, source: str, name: str, unknown: NotFound) -> Json:
        """Resolve a name that no endpoint has in the source container, and trace the path to its address.

        Raises ``unknown`` if we are not root, the container cannot be entered, or the name has no dot.
        """
        if os.geteuid() or not lookup.NAME.fullmatch(name) or name.replace(".", "").isdigit():
            raise unknown
        end = self._client.get("trace", **{"from": source, "to": MESHD})["source"]
        with ExitStack() as stack:
            fields = stack.enter_context(evidence.probe_name_lookup(end, name)) if "." in name else {}
            # A name that the resolver does not know may still be in /etc/hosts or in a search domain.
            silent = fields.get("lookup", {}).get("answer", "unknown") != "unknown"
            resolved = None if silent else evidence.resolve(end, name)
            if "lookup" in fields and not (resolved and resolved.addresses):
                return dict(self._client.post("trace", body=fields)[1])
        if resolved is None or not (addresses := resolved.addresses):
            raise unknown
        if "." not in name:
            elsewhere = f"{end['name']} resolves {name} to {addresses[0]}, which you can trace instead"
            raise NotFound(unknown.what, f"{unknown.hint}. {elsewhere}") from None
        address = addresses[0]
        ends, _, found = _trace(self._client, source, address, self._port, udp=self._udp)
        found["steps"].insert(0, _diagnosis_step("name", end, f"{end['name']} resolves {name} to {address}"))
        replicas = ends.get("replicas", [])
        if ends["target"]["id"] and len(addresses) > 1:
            replicas = [
                {"end": self._target_at_address(source, each), "port": 0} for each in sorted(addresses)
            ]
        self._trace_remaining_replicas(found, ends, replicas, ())
        if not found["ok"] and not resolved.pinned:
            bare = name.lower().removesuffix(f".{DOMAIN}")
            if any(each["name"] == bare and address in each["addresses"] for each in self._client.get("dns")):
                found["verdict"] += (
                    f"; the address {address} comes from the static name {bare} (meshctl dns ls)"
                )
        return found

    def _target_at_address(self, source: str, address: str) -> Json:
        return dict(self._client.get("trace", **{"from": source, "to": address})["target"])

    def _check_name_resolution(self, ends: Json, name: str) -> tuple[list[Json], Sequence[str]]:
        """Check where a name leads in the source container. Return the steps, and the name's addresses."""
        source = ends["source"]
        target = ends["target"]
        full = ends["dns_name"]
        with evidence.probe_name_lookup(source, full) as fields:
            if "lookup" in fields:
                return _failure_as_warning("name", self._client.post("trace", body=fields)[1]), ()
        if not fields or (resolved := evidence.resolve(source, name)) is None:
            return [], ()
        who = source["name"]
        addresses = resolved.addresses
        right = {target["ip"], ends["ipv6"], *fields["addresses"], *ends.get("addresses", ())}
        strays = [each for each in addresses if each not in right]
        remedy = f"call it by its full name, {full}"
        if resolved.pinned and len(strays) == len(addresses):
            detail = f"{who}'s /etc/hosts gives {name} the address {strays[0]}, not {target['ip']}"
            remedy = (
                "remove that line; Docker writes it again at each start, "
                "so recreate a Docker container without its --add-host (Compose: extra_hosts)"
            )
        elif strays and not resolved.pinned:
            meant = f"{target['name']} at" if target["id"] else "the service's address"
            detail = f"{who} resolves {name} to {strays[0]}, not to {meant} {target['ip']}"
            remedy += f", or rename the container or machine at {strays[0]}"
        elif not addresses:
            detail = f"{who} resolves {full}, but not {name}"
        else:
            replicas = [each["end"]["ip"] for each in ends.get("replicas", []) if target["id"]]
            listed = sum(each in addresses for each in replicas)
            detail = f"{who} resolves {name} to {', '.join(sorted(addresses)[:3])}"
            detail += f" and {len(addresses) - 3} more" if len(addresses) > 3 else ""
            detail += f" ({listed} of {len(replicas)} replicas)" if listed < len(replicas) else ""
            return [_diagnosis_step("name", source, detail)], addresses if target["id"] else ()
        return [_diagnosis_step("name", source, detail, "warn", remedy)], ()

    def _trace_remaining_replicas(
        self, found: Json, ends: Json, replicas: list[Json], called: Sequence[str]
    ) -> None:
        """Trace the replicas that the verdict ``found`` does not cover, and update it.

        If ``called`` has the addresses that the source gets for the name, a broken replica that is not among
        them is only a warning.
        """
        failed = [step["step"] for step in found["steps"] if step["state"] == "wrong"]
        if not found["ok"] and (ends["target"]["id"] or failed != ["reply"]):
            return  # only a service that fails for an unknown cause needs a further search
        source = ends["source"]
        others = [each for each in replicas if each["end"]["id"] not in (source["id"], ends["target"]["id"])]
        steps = [self._replica_step(source, each, called) for each in others[:REPLICAS_MAX]]
        if rest := others[REPLICAS_MAX:]:
            detail = f"{len(rest)} of the {len(replicas)} replicas were not tested"
            steps.append(_diagnosis_step("replica", source, detail, "warn", "trace each of them by its id"))
        if wrong := [step for step in steps if step["state"] == "wrong"]:
            more = f"; {len(wrong)} of {len(replicas)} replicas fail" if len(wrong) > 1 else ""
            kept = [step for step in found["steps"] if step["state"] != "wrong"]
            found.update(ok=False, verdict=wrong[0]["detail"] + more, remedy=wrong[0]["remedy"], steps=kept)
        if found["ok"] or wrong:
            found["steps"] += sorted(steps, key=lambda step: step["state"] == "wrong")

    def _replica_step(self, source: Json, replica: Json, called: Sequence[str]) -> Json:
        end = replica["end"]
        port = replica["port"] or self._port
        name = f"{end['name']} ({end['ip']})"
        try:
            _, reply, found = _trace(self._client, source["id"], end["ip"] or end["id"], port, udp=self._udp)
        except NotFound:
            return _diagnosis_step("replica", end, f"{name} has just been removed", "unknown")
        if found["ok"]:
            if loss := next((step for step in found["steps"] if step["step"] == "loss"), None):
                return _diagnosis_step(
                    "loss", end, f"replica {name}: {loss['detail']}", "warn", loss["remedy"]
                )
            return _diagnosis_step(
                "replica", end, f"{name} answers" if reply else f"nothing wrong was found up to {name}"
            )
        cause = next(
            (step for step in found["steps"] if step["state"] == "wrong"), _diagnosis_step("", end, "")
        )
        return cause | {
            "step": "replica",
            "state": "warn" if called and end["ip"] not in called else "wrong",
            "detail": f"replica {name} on {end['host_name']}: {found['verdict']}",
            "remedy": found["remedy"],
        }


def _trace(
    client: Client, source: str, target: str, port: int | None, *, udp: bool = False
) -> tuple[Json, Json | None, Json]:
    """Trace one path. Return a description of its source and target, the probe results and the verdict.

    The probe results are None if no probes were sent.
    """
    asked: Json = {"from": source, "to": target}
    ends = client.get("trace", **asked)
    asked |= {"port": port or ends.get("port") or 0} | ({"udp": True} if udp else {})
    if asked["port"] and not udp and not ends["target"]["id"]:
        ends = client.get("trace", **asked)
    if ends.get("replicas") and ends["target"]["id"]:
        asked |= {"from": ends["source"]["id"], "to": ends["target"]["id"]}
    if ends.get("watch_s"):
        return (
            ends,
            None,
            _watch_client(client, ends, asked | {"inside": evidence.backend_tcp_listeners(ends)}),
        )
    with evidence.collect_container_evidence(ends, asked["port"], udp=udp) as fields:
        found = client.post("trace", body=asked | fields)[1]
        return ends, fields.get("reply"), found


def _watch_client(client: Client, ends: Json, asked: Json) -> Json:
    """Ask the operator to connect from an outside client while the host watches, and return the verdict."""
    source = ends["source"]
    target = ends["target"]
    note = (
        f"note: connect from {source['ip']} to {target['ip']} port {asked['port']} now; "
        f"{target['host_name']} watches for {ends['watch_s']} s"
    )
    prompt = threading.Timer(PROMPT_AFTER_S, click.echo, [escape_unprintable(note)], {"err": True})
    prompt.start()
    try:
        return dict(client.post("trace", body=asked)[1])
    finally:
        prompt.cancel()


def _ambiguous_name_warning(ends: Json, name: str) -> list[Json]:
    """Warn if the endpoints that have a name belong to several Compose projects."""
    projects = sorted({each["project"] for each in ends.get("replicas", [])} - {""})
    if len(projects) < 2 or not ends["target"]["id"]:
        return []
    detail = f"containers of the Compose projects {' and '.join(projects)} all have the name {name}"
    remedy = "rename the Compose service in one project, or give each project its own network"
    return [_diagnosis_step("project", ends["source"], detail, "warn", remedy)]


def _diagnosis_step(step: str, at: Json, detail: str, state: str = "ok", remedy: str = "") -> Json:
    """Build a step of the diagnosis that concerns the end ``at``."""
    found = {"step": step, "state": state, "detail": detail, "host": at["host_name"]}
    return found | {"remedy": remedy, "command": "", "inside": ""}


def _failure_as_warning(name: str, found: Json, prefix: str = "") -> list[Json]:
    """If an extra check (DNS or IPv6) has failed, return its verdict ``found`` as one warning step."""
    failed = [step for step in found["steps"] if step["state"] == "wrong"]
    return [
        step | {"step": name, "state": "warn", "detail": prefix + found["verdict"]} for step in failed[:1]
    ]
