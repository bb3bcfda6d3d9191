"""Finds out whether only the accelerated path loses a container's TCP packets.

A host accelerates nothing while a trace watches it. So this compares the same connection attempts with and
without a running trace.
"""

import itertools
from collections.abc import Callable
from functools import partial
from typing import Any

from meshctl.client import Client
from meshctl.namespaces import probe
from meshctl.progress import progress

ROUNDS = 2  # in a single one, an overloaded server or a rate limit could give the same result by chance
UNWATCHED_PROBES = 5

Json = dict[str, Any]


def revise_verdict(client: Client, ends: Json, request: Json, reply: Json, verdict: Json) -> Json:
    """Return the daemon's ``verdict`` on ``request``, or another if only the accelerated path fails."""
    hosts = verdict.get("accelerating_hosts")
    if request["port"] and not request.get("udp"):
        is_needed = reply["answer"] == "silent"
    else:
        # Pings and a flow's first datagram are never accelerated, so try a closed TCP port.
        # A policy would report that attempt as denied.
        is_needed = verdict["ok"] and all(step["step"] != "policy" for step in verdict["steps"])
        request = request | {"port": probe.DISCARD, "udp": False}
    if not (hosts and is_needed and _works_only_while_watched(client, ends, request)):
        return verdict
    detail = (
        f"only the accelerated path fails: {ends['target']['name']} answers {ends['source']['name']} "
        "over TCP only on the ordinary path, so a NIC, its driver or the network loses accelerated packets"
    )
    remedy = (
        f"on {' and '.join(hosts)}, set `enabled = false` under [acceleration] in meshd.toml, "
        "and run: meshctl reload"
    )
    fault = {"step": "acceleration", "state": "wrong", "detail": detail, "remedy": remedy}
    fault |= {"host": "", "command": "", "inside": ""}
    passed = [step for step in verdict["steps"] if step["state"] == "ok" and step["step"] != "reply"]
    return verdict | {"ok": False, "verdict": detail, "remedy": remedy, "steps": [*passed, fault]}


def _works_only_while_watched(client: Client, ends: Json, request: Json) -> bool:
    attempt = partial(probe.answers_syn, ends["source"]["ip"], ends["target"]["ip"], request["port"])
    watch = partial(client.post, "trace", body=request | {"reply": {"answer": "silent"}})
    with probe.endpoint_namespace_runner(ends["source"]) as within, progress("testing the accelerated path"):
        if within is None or _works_now(within, attempt):
            return False
        return all(
            _works_during(watch, within, attempt) and not _works_now(within, attempt) for _ in range(ROUNDS)
        )


def _works_now(within: probe.NamespaceRunner, attempt: Callable[[], bool]) -> bool:
    return any(within(attempt) for _ in range(UNWATCHED_PROBES))


def _works_during(
    watch: Callable[[], object], within: probe.NamespaceRunner, attempt: Callable[[], bool]
) -> bool:
    """Return whether two attempts in a row succeed while the hosts watch."""
    results: list[bool] = []
    with probe.repeat_in_background(within, lambda: results.append(attempt())):
        watch()
    return any(one and following for one, following in itertools.pairwise(results))
