"""The API's routes for `meshctl apply` and `meshctl export`."""

from contextlib import nullcontext
from typing import Annotated

import msgspec
import trio

from meshd.dns.records import StaticNames
from meshd.errors import Conflict, MeshdError, NotFound
from meshd.http.route import Call, Route
from meshd.policy import twins
from meshd.policy.apply import document, survey
from meshd.policy.apply.execute import execute
from meshd.policy.apply.export import exceeded_limits, export
from meshd.policy.apply.plan import Difference
from meshd.policy.editor import Editor
from meshd.runtime.cluster import Cluster
from meshd.runtime.clusterlock import ClusterLock

WAIT_S = 300.0  # the limit on waiting for `apply` on other hosts, which is half the timeout of meshctl
ATTEMPTS = 8


class ApplyRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A TOML file, in base64. ``name`` is what error messages call it."""

    content: bytes
    name: Annotated[str, msgspec.Meta(min_length=1, max_length=255)] = "mesh.toml"
    dry_run: bool = False
    prune: bool = False


class Applied(msgspec.Struct, frozen=True):
    """The changes that were made, or with ``dry_run`` would be. ``tests`` counts the tests that passed."""

    changes: list[Difference]
    tests: int
    dry_run: bool
    warnings: list[str]


class Exported(msgspec.Struct, frozen=True):
    """The text of a file for POST /v1/apply. ``warnings`` name exceeded limits and omitted networks."""

    toml: str
    warnings: list[str] = []


async def _apply_file(call: Call, body: ApplyRequest) -> Applied:
    """Make the networks, services, DNS records and policy match a file."""
    parsed = await trio.to_thread.run_sync(document.parse, body.name, body.content)
    cluster = call.cluster
    turn = nullcontext() if body.dry_run else cluster.part(ClusterLock).held("apply", WAIT_S)
    async with turn, cluster.part(Editor).lock:
        plan = await survey.make_plan(cluster, parsed, prune=body.prune)
        changes = plan.differences()
        warnings = await _carry_out(cluster, parsed, plan, prune=body.prune) if not body.dry_run else []
    if parsed.empty:
        warnings.append(f"{body.name} is empty")
    warnings += twins.warnings(cluster)
    return Applied(changes, plan.checked.passed, body.dry_run, plan.checked.warnings + warnings)


async def _carry_out(
    cluster: Cluster, parsed: document.Document, plan: survey.Plan, *, prune: bool
) -> list[str]:
    """Execute a plan, and plan again if a concurrent command got in its way. Return warnings."""
    attempts = 0
    while changes := plan.differences():
        try:
            return await execute(cluster, plan)
        except (Conflict, NotFound) as error:
            attempts += 1
            try:
                plan = await survey.make_plan(cluster, parsed, prune=prune)
            except MeshdError:
                raise error from None  # only this error says that the file was applied in part
            if attempts == ATTEMPTS or plan.differences() == changes:
                raise
    return []


async def _export_file(call: Call) -> Exported:
    """Write the networks, services, DNS records and policy as a file."""
    async with call.cluster.part(Editor).lock:  # a running `apply` has temporary rules: don't export them
        present, dns = [*survey.present(call.cluster)], dict(call.cluster.part(StaticNames))
    text = await trio.to_thread.run_sync(export, present, dns)
    return Exported(text, [*exceeded_limits(present, text), *twins.warnings(call.cluster)])


ROUTES = (
    Route("POST", "/v1/apply", _apply_file, "apply"),
    Route("GET", "/v1/export", _export_file),
)
