"""Runs the parts of `meshctl trace` that need root: sending probes from a container, and inspecting it.

The inspection, called a survey, is a module of the daemon's package. It runs as a separate program in the
container's network namespace, and meshctl passes its output on to the daemon without interpreting it.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from meshctl.namespaces import probe
from meshctl.progress import progress
from meshctl.report import warn

SURVEY_MODULE = "meshd.diagnose.inside"
SURVEY_S = 30.0


@contextmanager
def collected(ends: Mapping[str, Any], port: int) -> Iterator[dict[str, Any]]:
    """Probe and inspect the path's local endpoints, and yield the results as fields for the trace request.

    ``ends`` is the daemon's description of the path. Probes keep flowing until the block ends, so that the
    daemons can trace them.
    """
    source, target = ends["source"], ends["target"]
    takes_surveys = "local" in ends  # older daemons omit "local", and would refuse the newer fields
    local = ends.get("local", [source["id"]] if ends["here"] else []) if os.geteuid() == 0 else []
    fields: dict[str, Any] = {}
    with ExitStack() as stack:
        entered = {
            end["id"]: stack.enter_context(probe.namespace_of(end))
            for end in (source, target)
            if end["id"] in local
        }
        works = False
        if (within := entered.get(source["id"])) is not None:
            at = (source["ip"], target["ip"], port)
            # Skip the MTU test (0) for a target outside the cluster, where path MTU discovery applies.
            mtu = ends["mtu"] if target["id"] else 0
            with progress("testing the path"):
                reply = within(lambda: probe.try_path(*at, mtu))
            fields["reply"] = reply if takes_surveys else {key: reply[key] for key in ("answer", "full")}
            works = reply["answer"] == "answered" and reply["full"] is not False and not reply.get("lost")
            size = within(lambda: probe.full_size(target["ip"], mtu)) if reply["full"] is False else 0
            stack.enter_context(probe.going_on(within, *at, size))
        if takes_surveys and any(entered.values()) and not works:
            with progress("inspecting the containers"), _probes_for_remote_source(ends, port):
                fields["inside"] = _survey(entered, source, target, port)
        yield fields


def _probes_for_remote_source(ends: Mapping[str, Any], port: int) -> AbstractContextManager[None]:
    """Send probes on behalf of a remote source, so that the target's inspection has packets to trace."""
    if not (bridge := ends.get("bridge")):
        return nullcontext()
    return probe.going_on(
        lambda work: work(), ends["source"]["ip"], ends["target"]["ip"], port, bridge=bridge
    )


def _survey(
    entered: Mapping[str, probe.Within | None],
    source: Mapping[str, str],
    target: Mapping[str, str],
    port: int,
) -> dict[str, Any]:
    """Run the daemon's survey program in each end's namespace, and return its results by endpoint id.

    A survey that fails is left out with a warning, since the hosts' evidence may suffice.
    """
    running = {}
    for end, peer in ((source, target), (target, source)):
        if (within := entered.get(end["id"])) is not None and end["id"] not in running:
            inquiry = {"address": end["ip"], "peer": peer["ip"], "port": port, "serves": end is target}
            command = [sys.executable, "-P", "-m", SURVEY_MODULE, json.dumps(inquiry)]
            start = partial(
                subprocess.Popen, command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
            )
            running[end["id"]] = end["name"], within(start)
    found = {}
    for id_, (name, process) in running.items():
        try:
            output, errors = process.communicate(timeout=SURVEY_S)
        except subprocess.TimeoutExpired:
            process.kill()
            output, errors = process.communicate()[0], f"it took over {SURVEY_S:g} s"
        if process.returncode:
            warn(f"{name} could not be inspected: {errors.strip().rpartition(chr(10))[2]}")
        else:
            found[id_] = json.loads(output)
    return found
