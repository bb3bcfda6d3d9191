"""``meshctl trace`` and ``ping``: diagnose a network path.

The daemon does the analysis. meshctl sends the test packets and inspects the containers, because only
root can enter an endpoint's namespace.
"""

from collections.abc import Iterator
from typing import Any

import click

from meshctl.client import Client
from meshctl.errors import EXIT_FAILED
from meshctl.namespaces import evidence
from meshctl.output import Invocation
from meshctl.params import ENDPOINT, Name
from meshctl.table import table

STATES = {"ok": "ok", "wrong": "WRONG", "unknown": "?"}


@click.command()
@click.argument("source", type=ENDPOINT, metavar="FROM")
@click.argument("target", type=ENDPOINT, metavar="TO")
@click.option("--port", type=click.IntRange(1, 65535), help="Check that this TCP port accepts connections.")
@click.pass_context
def trace(ctx: click.Context, source: str, target: str, port: int | None) -> None:
    """Diagnose the path from an endpoint to another endpoint, a service or an address.

    FROM and TO are names, ids or addresses. When run as root on FROM's host, the command also sends test
    packets from FROM, and inspects the routes and firewall inside the containers on this host. The exit
    status is 0 if the path works, and 1 if there is a problem.

    For a service, it lists the backends and why each is out, and tests the first TCP port by default.
    """
    client = Client(ctx.obj.socket)
    ends = client.get("trace", **{"from": source, "to": target})
    port = port or ends.get("port")
    with evidence.collected(ends, port or 0) as fields:
        found = client.post("trace", body={"from": source, "to": target, "port": port or 0, **fields})[1]
    _show(ctx, found)


@click.command()
@click.argument("to", type=Name("members", "endpoints"), metavar="HOST|ENDPOINT")
@click.pass_context
def ping(ctx: click.Context, to: str) -> None:
    """Test the connection from this host to another host.

    This checks the round-trip time, the MTU, and UDP in both directions. If you name an endpoint, its host is
    tested. The exit status is 0 if all checks pass, and 1 if there is a problem.
    """
    _show(ctx, Client(ctx.obj.socket).post("ping", body={"to": to})[1])


def _show(ctx: click.Context, found: dict[str, Any]) -> None:
    invocation: Invocation = ctx.obj
    invocation.emit(found, lambda: _lines(found))
    if not found["ok"]:
        ctx.exit(EXIT_FAILED)


def _lines(found: dict[str, Any]) -> Iterator[str]:
    """Yield a line for each step up to the first failed one, and then the verdict.

    The verdict repeats the failed step's detail, so the table omits it. The JSON output has all steps.
    """
    rows = [] if found.get("rtt_ms") is None else [("round trip", "ok", "", f"{found['rtt_ms']:.1f} ms")]
    for step in found["steps"]:
        wrong = step["state"] == "wrong"
        state = STATES.get(step["state"], step["state"])
        rows.append((step["step"], state, step["host"], "" if wrong else step["detail"]))
        if wrong:
            break
    yield from table(("STEP", "STATE", "HOST", "DETAIL"), rows)
    yield f"{'fine' if found['ok'] else 'wrong'}: {found['verdict']}"
    if found["remedy"]:
        yield f"do: {found['remedy']}"
