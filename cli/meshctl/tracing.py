"""Runs the steps of ``meshctl trace``: the path to the target and to each replica, and the name lookup."""

import os
import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Any

import click

from meshctl.client import Client
from meshctl.errors import CommandError, NotFound
from meshctl.namespaces import accelerated, evidence, lookup
from meshctl.namespaces.resolver import DOMAIN, MESHD
from meshctl.table import abbreviate_names, escape_unprintable

WATCH_POLL_S = 1.0  # how often the daemon is asked whether it has begun to watch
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
            ends, reply, verdict = _trace_path(self._client, source, target, self._port, udp=self._udp)
        except NotFound as not_found:
            return self._trace_dns_name(source, target, not_found)
        extra_steps: list[Json] = []
        resolved_ips: Sequence[str] = ()
        if verdict["ok"] and reply:
            # "sent" is set only if IPv4 pings were answered. Packet loss would be taken for a fault of IPv6.
            if ends.get("ipv6") and reply.get("sent") and not reply.get("lost"):
                _, _, over_ipv6 = _trace_path(
                    self._client, ends["source"]["id"], ends["ipv6"], 0, only_pings=True
                )
                extra_steps += _failure_as_warning("IPv6", over_ipv6, "over IPv6, ")
            if ends.get("dns_name"):
                name_steps, resolved_ips = self._check_name_resolution(ends, target.rpartition("/")[2])
                extra_steps += name_steps
        self._trace_remaining_replicas(verdict, ends, ends.get("replicas", []), resolved_ips)
        verdict["steps"] += _ambiguous_name_warning(ends, target) + extra_steps
        return verdict

    def _trace_dns_name(self, source: str, name: str, not_found: NotFound) -> Json:
        """Resolve a name that no endpoint has in the source container, and trace the path to its address.

        Raises ``not_found`` if we are not root, the container cannot be entered, or the name has no dot.
        """
        if os.geteuid() or not lookup.NAME.fullmatch(name) or name.replace(".", "").isdigit():
            raise not_found
        end = self._client.get("trace", **{"from": source, "to": MESHD})["source"]
        with ExitStack() as stack:
            fields = stack.enter_context(evidence.probe_name_lookup(end, name)) if "." in name else {}
            # A name that the resolver does not know may still be in /etc/hosts or in a search domain.
            silent = fields.get("lookup", {}).get("answer", "unknown") != "unknown"
            resolved = None if silent else evidence.resolve_in_container(end, name)
            if "lookup" in fields and not (resolved and resolved.addresses):
                return dict(self._client.post("trace", body=fields)[1])
        if resolved is None or not resolved.addresses:
            raise not_found
        addresses = resolved.addresses
        if "." not in name:
            elsewhere = f"{end['name']} resolves {name} to {addresses[0]}, which you can trace instead"
            raise NotFound(not_found.what, f"{not_found.hint}. {elsewhere}") from None
        address = addresses[0]
        ends, _, verdict = _trace_path(self._client, source, address, self._port, udp=self._udp)
        verdict["steps"].insert(
            0, _diagnosis_step("name", end, f"{end['name']} resolves {name} to {address}")
        )
        replicas = ends.get("replicas", [])
        if ends["target"]["id"] and len(addresses) > 1:
            replicas = [
                {"end": self._target_at_address(source, each), "port": 0} for each in sorted(addresses)
            ]
        self._trace_remaining_replicas(verdict, ends, replicas, ())
        if not verdict["ok"] and not resolved.pinned:
            short_name = name.lower().removesuffix(f".{DOMAIN}")
            if any(
                each["name"] == short_name and address in each["addresses"]
                for each in self._client.get("dns")
            ):
                verdict["verdict"] += (
                    f"; the address {address} comes from the static name {short_name} (meshctl dns ls)"
                )
        return verdict

    def _target_at_address(self, source: str, address: str) -> Json:
        return dict(self._client.get("trace", **{"from": source, "to": address})["target"])

    def _check_name_resolution(self, ends: Json, name: str) -> tuple[list[Json], Sequence[str]]:
        """Check where a name leads in the source container. Return the steps, and the name's addresses."""
        source = ends["source"]
        target = ends["target"]
        fqdn = ends["dns_name"]
        with evidence.probe_name_lookup(source, fqdn) as fields:
            if "lookup" in fields:
                return _failure_as_warning("name", self._client.post("trace", body=fields)[1]), ()
        if not fields or (resolved := evidence.resolve_in_container(source, name)) is None:
            return [], ()
        source_name = source["name"]
        addresses = resolved.addresses
        expected = {target["ip"], ends["ipv6"], *fields["addresses"], *ends.get("addresses", ())}
        unexpected = [each for each in addresses if each not in expected]
        remedy = f"call it by its full name, {fqdn}"
        if resolved.pinned and len(unexpected) == len(addresses):
            detail = (
                f"{source_name}'s /etc/hosts gives {name} the address {unexpected[0]}, not {target['ip']}"
            )
            remedy = (
                "remove that line; Docker writes it again at each start, "
                "so recreate a Docker container without its --add-host (Compose: extra_hosts)"
            )
        elif unexpected and not resolved.pinned:
            description = f"{target['name']} at" if target["id"] else "the service's address"
            detail = f"{source_name} resolves {name} to {unexpected[0]}, not to {description} {target['ip']}"
            remedy += f", or rename the container or machine at {unexpected[0]}"
        elif not addresses:
            detail = f"{source_name} resolves {fqdn}, but not {name}"
        else:
            detail = f"{source_name} resolves {name} to {abbreviate_names(sorted(addresses))}"
            if not target["id"]:
                return [_diagnosis_step("name", source, detail)], ()
            replicas = [each["end"]["ip"] for each in ends.get("replicas", [])]
            listed = [ip for ip in replicas if ip in addresses]
            if len(listed) < len(replicas):
                detail += f" ({len(listed)} of {len(replicas)} replicas)"
            return [_diagnosis_step("name", source, detail)], addresses
        return [_diagnosis_step("name", source, detail, "warn", remedy)], ()

    def _trace_remaining_replicas(
        self, verdict: Json, ends: Json, replicas: list[Json], resolved_ips: Sequence[str]
    ) -> None:
        """Trace the replicas that ``verdict`` does not cover, and update it.

        If ``resolved_ips`` has the addresses that the source gets for the name, a broken replica that is not
        among them is only a warning.
        """
        failed = [step["step"] for step in verdict["steps"] if step["state"] == "wrong"]
        if not verdict["ok"] and (ends["target"]["id"] or failed != ["reply"]):
            return  # only a service that fails for an unknown cause needs a further search
        source = ends["source"]
        others = [each for each in replicas if each["end"]["id"] not in (source["id"], ends["target"]["id"])]
        steps = [self._trace_replica(source, each, resolved_ips) for each in others[:REPLICAS_MAX]]
        if untested := others[REPLICAS_MAX:]:
            detail = f"{len(untested)} of the {len(replicas)} replicas were not tested"
            steps.append(_diagnosis_step("replica", source, detail, "warn", "trace each of them by its id"))
        if failures := [step for step in steps if step["state"] == "wrong"]:
            more = f"; {len(failures)} of {len(replicas)} replicas fail" if len(failures) > 1 else ""
            other_steps = [step for step in verdict["steps"] if step["state"] != "wrong"]
            verdict.update(
                ok=False,
                verdict=failures[0]["detail"] + more,
                remedy=failures[0]["remedy"],
                steps=other_steps,
            )
        if verdict["ok"] or failures:
            verdict["steps"] += sorted(steps, key=lambda step: step["state"] == "wrong")

    def _trace_replica(self, source: Json, replica: Json, resolved_ips: Sequence[str]) -> Json:
        end = replica["end"]
        port = replica["port"] or self._port
        name = f"{end['name']} ({end['ip']})"
        try:
            _, reply, verdict = _trace_path(
                self._client, source["id"], end["ip"] or end["id"], port, udp=self._udp
            )
        except NotFound:
            return _diagnosis_step("replica", end, f"{name} has just been removed", "unknown")
        if verdict["ok"]:
            if loss := next((step for step in verdict["steps"] if step["step"] == "loss"), None):
                return _diagnosis_step(
                    "loss", end, f"replica {name}: {loss['detail']}", "warn", loss["remedy"]
                )
            return _diagnosis_step(
                "replica", end, f"{name} answers" if reply else f"nothing wrong was found up to {name}"
            )
        cause = next(
            (step for step in verdict["steps"] if step["state"] == "wrong"), _diagnosis_step("", end, "")
        )
        return cause | {
            "step": "replica",
            "state": "warn" if resolved_ips and end["ip"] not in resolved_ips else "wrong",
            "detail": f"replica {name} on {end['host_name']}: {verdict['verdict']}",
            "remedy": verdict["remedy"],
        }


def _trace_path(
    client: Client, source: str, target: str, port: int | None, *, udp: bool = False, only_pings: bool = False
) -> tuple[Json, Json | None, Json]:
    """Trace one path. Return a description of its source and target, the probe results and the verdict.

    The probe results are None if no probes were sent.
    """
    request: Json = {"from": source, "to": target}
    ends = client.get("trace", **request)
    request["port"] = port or ends.get("port") or 0
    if udp:
        request["udp"] = True
    if request["port"] and not udp and not ends["target"]["id"]:
        ends = client.get("trace", **request)
    if ends.get("replicas") and ends["target"]["id"]:
        request |= {"from": ends["source"]["id"], "to": ends["target"]["id"]}
    if ends.get("watch_s"):
        listeners = evidence.backend_tcp_listeners(ends)
        return ends, None, _trace_outside_client(client, ends, request | {"inside": listeners})
    with evidence.collect_container_evidence(ends, request["port"], udp=udp) as fields:
        verdict = client.post("trace", body=request | fields)[1]
    if "reply" in fields and not only_pings:
        verdict = accelerated.revise_verdict(client, ends, request, fields["reply"], verdict)
    return ends, fields.get("reply"), verdict


def _trace_outside_client(client: Client, ends: Json, request: Json) -> Json:
    """Ask the operator to connect from an outside client while the host watches, and return the verdict."""
    source = ends["source"]
    target = ends["target"]
    note = (
        f"note: connect from {source['ip']} to {target['ip']} port {request['port']} now; "
        f"{target['host_name']} watches for {ends['watch_s']} s"
    )
    path = {key: request[key] for key in ("from", "to", "port")}
    ended = threading.Event()

    def prompt_when_watching() -> None:
        while not ended.wait(WATCH_POLL_S):
            with suppress(CommandError):  # the trace itself reports errors
                if client.get("trace", **path)["watching"]:
                    click.echo(escape_unprintable(note), err=True)
                    return

    threading.Thread(target=prompt_when_watching, daemon=True).start()
    try:
        return dict(client.post("trace", body=request)[1])
    finally:
        ended.set()


def _ambiguous_name_warning(ends: Json, name: str) -> list[Json]:
    """Warn if the endpoints that have a name belong to several Compose projects."""
    projects = sorted({each["project"] for each in ends.get("replicas", [])} - {""})
    if len(projects) < 2 or not ends["target"]["id"]:
        return []
    detail = f"containers of the Compose projects {' and '.join(projects)} all have the name {name}"
    remedy = "rename the Compose service in one project, or give each project its own network"
    return [_diagnosis_step("project", ends["source"], detail, "warn", remedy)]


def _diagnosis_step(step: str, end: Json, detail: str, state: str = "ok", remedy: str = "") -> Json:
    """Build a step of the diagnosis that concerns ``end``."""
    return {
        "step": step,
        "state": state,
        "detail": detail,
        "host": end["host_name"],
        "remedy": remedy,
        "command": "",
        "inside": "",
    }


def _failure_as_warning(name: str, verdict: Json, prefix: str = "") -> list[Json]:
    """If an extra check (DNS or IPv6) has failed, return its ``verdict`` as one warning step."""
    failed = [step for step in verdict["steps"] if step["state"] == "wrong"]
    if not failed:
        return []
    return [failed[0] | {"step": name, "state": "warn", "detail": prefix + verdict["verdict"]}]
