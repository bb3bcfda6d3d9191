"""``meshctl trace`` and ``ping``: diagnose a network path.

The daemon does the analysis. meshctl sends the test packets and inspects the containers, because only
root can enter an endpoint's namespace.
"""

import os
import re
import threading
from collections.abc import Iterator
from typing import Any

import click

from meshctl.client import Client
from meshctl.errors import EXIT_FAILED, Failed, NotFound, WrongUsage
from meshctl.namespaces import evidence
from meshctl.namespaces.resolver import MESHD
from meshctl.output import Invocation
from meshctl.params import ENDPOINT, Name
from meshctl.table import escaped, table

DNS_NAME = re.compile(r"(?=.{1,253}$)([\w-]{1,63}\.)+[\w-]{1,63}", re.ASCII)
PROMPT_AFTER_S = 1.0  # by then, the daemon has either refused the trace or begun to watch
STATES = {"ok": "ok", "wrong": "WRONG", "unknown": "?", "warn": "WARNING"}
# How a warning of each step limits a path that otherwise works.
LIMITS = {
    "name": "not by that name",
    "IPv6": "not over IPv6",
    "tc": "a tc qdisc may slow the traffic down",
    "application": "the application may be frozen",
    "untested": "the UDP ports were not tested",
    "monitor": "the path monitor reports an outage",
}


@click.command()
@click.argument("source", type=ENDPOINT, metavar="FROM")
@click.argument("target", type=ENDPOINT, metavar="TO")
@click.option("--port", type=click.IntRange(1, 65535), help="Check that this TCP port accepts connections.")
@click.option("--udp", is_flag=True, help="Send datagrams to the UDP port that --port names.")
@click.pass_context
def trace(ctx: click.Context, source: str, target: str, port: int | None, udp: bool) -> None:
    """Diagnose the path from an endpoint to another endpoint, a service or an address.

    FROM and TO are names, ids or addresses. When run as root on FROM's host, the command also sends test
    packets from FROM, and inspects the routes and firewall inside the containers on this host. TO can then
    also be a DNS name with a dot, which FROM resolves first. The exit status is 0 if the path works, and 1
    if there is a problem.

    If the path works and TO is a name, it also checks that FROM resolves the name, and that IPv6 works if
    both have IPv6 addresses. A failure of these checks is a warning, and does not change the exit status.

    For a service, it lists the backends and why each is out, and tests the first TCP port by default.

    To test a published TCP port from outside the cluster, give the client's address as FROM, the host's
    address as TO, and --port. Then connect from the client while the host watches its packets.
    """
    client = Client(ctx.obj.socket)
    if udp and not port:
        raise WrongUsage("--udp needs --port")
    try:
        with evidence.devices_checked_if_unreachable():
            ends, reply, found = _trace(client, source, target, port, udp=udp)
    except NotFound:
        by_dns = _trace_dns_name(client, source, target, port, udp=udp)
        if by_dns is None:
            raise
        ends, reply, found = {}, None, by_dns
    if found["ok"] and reply:
        if ends.get("ipv6") and reply.get("sent"):  # "sent" is set only if IPv4 pings were answered
            found["steps"] += _warning(
                "IPv6", _trace(client, ends["source"]["id"], ends["ipv6"], 0)[2], "over IPv6, "
            )
        if ends.get("dns_name"):
            found["steps"] += _name_steps(client, ends, target)
    _show(ctx, found)


def _trace(
    client: Client, source: str, target: str, port: int | None, *, udp: bool = False
) -> tuple[dict[str, Any], dict[str, Any] | None, dict[str, Any]]:
    """Trace one path. Return a description of its source and target, the probe results and the verdict.

    The probe results are None if no probes were sent.
    """
    asked: dict[str, Any] = {"from": source, "to": target}
    ends = client.get("trace", **asked)
    asked |= {"port": port or ends.get("port") or 0} | ({"udp": True} if udp else {})
    # An older daemon omits "behind", and rejects the query field "port".
    if "behind" in ends and asked["port"] and not udp and not ends["target"]["id"]:
        ends = client.get("trace", **asked)
    if ends.get("watch_s"):
        return ends, None, _watch_client(client, ends, asked | {"inside": evidence.sockets_behind(ends)})
    with evidence.collected(ends, asked["port"], udp=udp) as fields:
        try:
            found = client.post("trace", body=asked | fields)[1]
        except Failed as error:
            # An older daemon, which still runs after an upgrade, rejects this field.
            if "ignored" not in error.what or not fields.get("reply", {}).pop("ignored", False):
                raise
            found = client.post("trace", body=asked | fields)[1]
        return ends, fields.get("reply"), found


def _watch_client(client: Client, ends: dict[str, Any], asked: dict[str, Any]) -> dict[str, Any]:
    """Ask the operator to connect from an outside client while the host watches, and return the verdict."""
    source, target = ends["source"], ends["target"]
    note = (
        f"note: connect from {source['ip']} to {target['ip']} port {asked['port']} now; "
        f"{target['host_name']} watches for {ends['watch_s']} s"
    )
    prompt = threading.Timer(PROMPT_AFTER_S, click.echo, [escaped(note)], {"err": True})
    prompt.start()
    try:
        return dict(client.post("trace", body=asked)[1])
    finally:
        prompt.cancel()


def _trace_dns_name(
    client: Client, source: str, name: str, port: int | None, *, udp: bool
) -> dict[str, Any] | None:
    """Resolve a DNS name in the source container, trace the path to its address, and return the verdict.

    Returns None if we are not root, ``name`` is not a DNS name, or the container cannot be entered.
    """
    if os.geteuid() or not DNS_NAME.fullmatch(name) or name.replace(".", "").isdigit():
        return None
    end = client.get("trace", **{"from": source, "to": MESHD})["source"]
    with evidence.name_looked_up(end, name, name) as fields:
        if "lookup" in fields:
            return dict(client.post("trace", body=fields)[1])
    if not fields:
        return None
    address = next(iter(fields["pinned"]), fields["address"])
    found = _trace(client, source, address, port, udp=udp)[2]
    found["steps"].insert(0, _name_step(end, f"{end['name']} resolves {name} to {address}"))
    if not found["ok"] and not fields["pinned"]:
        bare = name.lower().removesuffix(".mesh.internal")
        if any(each["name"] == bare and address in each["addresses"] for each in client.get("dns")):
            found["verdict"] += f"; the address {address} comes from the static name {bare} (meshctl dns ls)"
    return found


def _name_step(source: dict[str, str], detail: str, remedy: str = "") -> dict[str, Any]:
    """Build the diagnosis step that reports a name look-up. With a ``remedy``, the step is a warning."""
    step = {
        "step": "name",
        "state": "warn" if remedy else "ok",
        "detail": detail,
        "host": source["host_name"],
    }
    return step | {"remedy": remedy, "command": "", "inside": ""}


def _name_steps(client: Client, ends: dict[str, Any], name: str) -> list[dict[str, Any]]:
    """Check that the source container resolves the target's name."""
    source, target = ends["source"], ends["target"]
    with evidence.name_looked_up(source, ends["dns_name"], name) as fields:
        if "lookup" in fields:
            return _warning("name", client.post("trace", body=fields)[1])
    pinned = fields.get("pinned")
    if pinned and not {target["ip"], ends["ipv6"]} & {*pinned}:
        detail = f"{source['name']}'s /etc/hosts gives {name} the address {pinned[0]}, not {target['ip']}"
        remedy = (
            "remove that line; Docker writes it again at each start, "
            "so recreate a Docker container without its --add-host (Compose: extra_hosts)"
        )
        return [_name_step(source, detail, remedy)]
    if not fields:
        return []
    other = "" if fields["address"] == target["ip"] else f" to {fields['address']}"
    return [_name_step(source, f"{source['name']} resolves {ends['dns_name']}{other}")]


def _warning(name: str, found: dict[str, Any], prefix: str = "") -> list[dict[str, Any]]:
    """If an extra check (DNS or IPv6) has failed, return its verdict ``found`` as one warning step."""
    failed = [step for step in found["steps"] if step["state"] == "wrong"]
    return [
        step | {"step": name, "state": "warn", "detail": prefix + found["verdict"]} for step in failed[:1]
    ]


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
        rows.append(
            (step["step"], state, step["host"], "" if wrong or step["state"] == "warn" else step["detail"])
        )
        if wrong:
            break
    yield from table(("STEP", "STATE", "HOST", "DETAIL"), rows)
    limits = [
        LIMITS[step["step"]] for step in found["steps"] if step["state"] == "warn" and step["step"] in LIMITS
    ]
    if found["ok"] and limits:
        yield f"partly: {found['verdict']}, but {' and '.join(dict.fromkeys(limits))}"
    else:
        yield f"{'fine' if found['ok'] else 'wrong'}: {found['verdict']}"
    if found["remedy"]:
        yield f"do: {found['remedy']}"
    for step in (step for step in found["steps"] if step["state"] == "warn"):
        yield f"warning: {step['detail']}"
        yield f"do: {step['remedy']}"
