"""The API's routes for `meshctl apply` and `meshctl export`."""

from contextlib import nullcontext
from typing import Annotated

import msgspec
import trio

from meshd.errors import Conflict, MeshdError, NotFound
from meshd.features.clients import listing
from meshd.features.policy import twins
from meshd.features.policy.apply import document, survey
from meshd.features.policy.apply.context import ApplyContext
from meshd.features.policy.apply.execute import execute
from meshd.features.policy.apply.export import exceeded_limits, export
from meshd.features.policy.apply.plan import Difference
from meshd.system.http.route import Call, Route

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
    """The text of a file for POST /v1/apply. ``warnings`` name exceeded limits and omitted objects."""

    toml: str
    warnings: list[str] = []


async def _apply_file(apply_ctx: ApplyContext, call: Call, body: ApplyRequest) -> Applied:
    """Make the networks, services, clients, DNS records and policy match a file."""
    cluster = apply_ctx.cluster
    parsed = await trio.to_thread.run_sync(document.parse, body.name, body.content)
    turn = nullcontext() if body.dry_run else apply_ctx.cluster_lock.held("apply", WAIT_S)
    async with turn, apply_ctx.editor.lock:
        plan = await survey.make_plan(apply_ctx, parsed, prune=body.prune)
        changes = plan.differences()
        warnings = (
            await _execute_with_retry(apply_ctx, parsed, plan, prune=body.prune) if not body.dry_run else []
        )
    if parsed.empty:
        warnings.append(f"{body.name} is empty")
    warnings += twins.warnings(cluster, apply_ctx.policy_ctx.service_table, apply_ctx.policy_ctx.policies)
    return Applied(
        changes, plan.checked.passed, body.dry_run, plan.checked.warnings + plan.clients.warnings + warnings
    )


async def _execute_with_retry(
    apply_ctx: ApplyContext, parsed: document.Document, plan: survey.Plan, *, prune: bool
) -> list[str]:
    """Execute a plan, and plan again if a concurrent command got in its way. Return warnings."""
    attempts = 0
    while changes := plan.differences():
        try:
            return await execute(apply_ctx, plan)
        except (Conflict, NotFound) as error:
            attempts += 1
            try:
                plan = await survey.make_plan(apply_ctx, parsed, prune=prune)
            except MeshdError:
                raise error from None  # only this error says that the file was applied in part
            if attempts == ATTEMPTS or plan.differences() == changes:
                raise
    return []


async def _export_file(apply_ctx: ApplyContext, call: Call) -> Exported:
    """Write the networks, services, clients, DNS records and policy as a file."""
    clients = await listing.list_all(await apply_ctx.clients.get())
    unknown = [each for each in clients if each.state == "unknown"]
    async with apply_ctx.editor.lock:  # a running `apply` has temporary rules: don't export them
        present, dns = [*survey.current_networks(apply_ctx)], dict(apply_ctx.static_names)
    text = await trio.to_thread.run_sync(
        export, present, dns, [each for each in clients if each not in unknown]
    )
    return Exported(
        text,
        [
            *exceeded_limits(present, text),
            *(f"the file lacks client {each.network}/{each.name}: {each.problem}" for each in unknown),
            *twins.warnings(
                apply_ctx.cluster, apply_ctx.policy_ctx.service_table, apply_ctx.policy_ctx.policies
            ),
        ],
    )


ROUTES = (
    Route("POST", "/v1/apply", _apply_file, "apply"),
    Route("GET", "/v1/export", _export_file),
)
