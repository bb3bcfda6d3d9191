"""The API's routes for `meshctl apply` and `meshctl export`."""

from typing import Annotated

import msgspec
import trio

from meshd.dns.records import StaticNames
from meshd.http.route import Call, Route
from meshd.policy.apply import document, survey
from meshd.policy.apply.execute import execute
from meshd.policy.apply.export import exceeded_limits, export
from meshd.policy.apply.plan import Difference
from meshd.policy.editor import Editor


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
    """The text of a file for POST /v1/apply. ``warnings`` say if it exceeds a limit of that route."""

    toml: str
    warnings: list[str] = []


async def _apply_file(call: Call, body: ApplyRequest) -> Applied:
    """Make the networks, services, DNS records and policy match a file."""
    parsed = await trio.to_thread.run_sync(document.parse, body.name, body.content)
    async with call.cluster.part(Editor).lock:
        plan = await survey.make_plan(call.cluster, parsed, prune=body.prune)
        changes = plan.differences()
        warnings = await execute(call.cluster, plan) if changes and not body.dry_run else []
    if parsed.empty:
        warnings.append(f"{body.name} is empty")
    return Applied(changes, plan.checked.passed, body.dry_run, plan.checked.warnings + warnings)


async def _export_file(call: Call) -> Exported:
    """Write the networks, services, DNS records and policy as a file."""
    async with call.cluster.part(Editor).lock:  # a running `apply` has temporary rules: don't export them
        present, dns = [*survey.present(call.cluster)], dict(call.cluster.part(StaticNames))
    text = await trio.to_thread.run_sync(export, present, dns)
    return Exported(text, [*exceeded_limits(present, text)])


ROUTES = (
    Route("POST", "/v1/apply", _apply_file, "apply"),
    Route("GET", "/v1/export", _export_file),
)
