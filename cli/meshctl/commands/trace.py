"""``meshctl trace`` and ``ping``: diagnose a network path.

The daemon does the analysis. meshctl sends the test packets and inspects the containers, because only
root can enter an endpoint's namespace.
"""

from collections.abc import Iterator
from typing import Any

import click

from meshctl.client import Client
from meshctl.errors import EXIT_FAILED, WrongUsage
from meshctl.namespaces import evidence
from meshctl.output import Invocation
from meshctl.params import ENDPOINT, Name
from meshctl.table import table
from meshctl.tracing import Tracer

STATES = {"ok": "ok", "wrong": "WRONG", "unknown": "?", "warn": "WARNING"}
# How a warning of each step limits a path that otherwise works.
LIMITS = {
    "name": "not by that name",
    "replica": "not every replica is known to work",
    "project": "the name leads to several Compose projects",
    "IPv6": "not over IPv6",
    "tc": "a tc qdisc may slow the traffic down",
    "application": "the application may be frozen",
    "untested": "the UDP ports were not tested",
    "overflow": "a packet trace is incomplete",
    "monitor": "the path monitor reports an outage",
    "client": "the client may not be connected",
    "mtu": "large packets other than TCP may be lost",
    "loss": "the path loses some packets",
}
ANSWER_S = 90.0  # a diagnosis takes several queries, each of which is slow on a long path with packet loss


@click.command()
@click.argument("source", type=ENDPOINT, metavar="FROM")
@click.argument("target", type=ENDPOINT, metavar="TO")
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Check that this TCP port accepts connections.",
)
@click.option("--udp", is_flag=True, help="Send datagrams to the UDP port that --port names.")
@click.pass_context
def trace(ctx: click.Context, source: str, target: str, port: int | None, udp: bool) -> None:
    """Diagnose the path from an endpoint to another endpoint, a service or an address.

    FROM and TO are names, ids or addresses. When run as root on FROM's host, the command also sends test
    packets from FROM, and inspects the routes and firewall inside the containers on this host. TO can then
    also be a DNS name with a dot, which FROM resolves first. The exit status is 0 if the path works, and 1
    if there is a problem.

    If the path works and TO is a name, it also checks that the name, as typed, leads FROM to that target, and
    that IPv6 works if both have IPv6 addresses. A failure of these checks is a warning, and does not
    change the exit status.

    Name a Compose service as PROJECT/SERVICE if several projects have it. If FROM or TO has stopped, the
    command says on which host it last ran, and until when.

    If several endpoints have the name, or a service has several backends, it tests each of them.

    For a service, it lists the backends and why any is unused, and tests the first TCP port by default.

    To test a published TCP port from outside the cluster, give the client's address as FROM, the host's
    address as TO, and --port. Then connect from the client while the host watches its packets.
    """
    client = Client(ctx.obj.socket, ANSWER_S)
    if udp and not port:
        raise WrongUsage("--udp needs --port")
    with evidence.devices_checked_if_unreachable():
        found = Tracer(client, port, udp=udp).trace(source, target)
    _print_trace_result(ctx, found)


@click.command()
@click.argument("to", type=Name("members", "endpoints"), metavar="HOST|ENDPOINT")
@click.pass_context
def ping(ctx: click.Context, to: str) -> None:
    """Test the connection from this host to another host.

    This checks the round-trip time, the MTU, and UDP in both directions. If you name an endpoint, its host is
    tested. The exit status is 0 if all checks pass, and 1 if there is a problem.
    """
    _print_trace_result(ctx, Client(ctx.obj.socket, ANSWER_S).post("ping", body={"to": to})[1])


def _print_trace_result(ctx: click.Context, found: dict[str, Any]) -> None:
    invocation: Invocation = ctx.obj
    invocation.emit(found, lambda: _trace_result_lines(found))
    if not found["ok"]:
        ctx.exit(EXIT_FAILED)


def _trace_result_lines(found: dict[str, Any]) -> Iterator[str]:
    """Yield a line for each step up to the first failed one, and then the verdict.

    The verdict repeats the failed step's detail, so the table omits it. The JSON output has all steps.
    """
    rows = [] if found.get("rtt_ms") is None else [("round trip", "ok", "", f"{found['rtt_ms']:.1f} ms")]
    for step in found["steps"]:
        wrong = step["state"] == "wrong"
        state = STATES.get(step["state"], step["state"])
        rows.append(
            (step["step"], state, step["host"], "" if wrong or step["state"] == "warn" else step["detail"])
        )
        if wrong:
            break
    yield from table(("STEP", "STATE", "HOST", "DETAIL"), rows)
    limits = [
        LIMITS[step["step"]] for step in found["steps"] if step["state"] == "warn" and step["step"] in LIMITS
    ]
    if any(step["step"] == "reply" and step["state"] != "ok" for step in found["steps"]):
        limits.append("no reply has confirmed that the path works")
    if found["ok"] and limits:
        yield f"partly: {found['verdict']}, but {' and '.join(dict.fromkeys(limits))}"
    else:
        yield f"{'fine' if found['ok'] else 'wrong'}: {found['verdict']}"
    if found["remedy"]:
        yield f"do: {found['remedy']}"
    for step in (step for step in found["steps"] if step["state"] == "warn"):
        yield f"warning: {step['detail']}"
        yield f"do: {step['remedy']}"
