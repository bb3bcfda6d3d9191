"""``meshctl network``: asks the daemon, which knows the rules about networks."""

from http import HTTPStatus
from typing import Any

import click

from meshctl import several
from meshctl.client import Client
from meshctl.group import Group
from meshctl.listing import Column, Listing, Record
from meshctl.output import Invocation
from meshctl.params import CIDR, DRIVERS, IP, KEY_VALUE, NETWORK, ON_THE_LAN, WORD
from meshctl.report import note, removed, warn
from meshctl.table import moment, pairs, table

NETWORKS = Listing(
    Column("NAME", "name", cut=True),
    Column("ID", "id", wide=True),
    Column("DRIVER", "driver"),
    Column("SCOPE", "scope", wide=True),
    Column("STATE", "state", wide=True),
    Column("SUBNETS", "subnets"),
    Column("GATEWAYS", "gateways", wide=True),
    Column("MTU", "mtu", wide=True),
    Column("VNI", "vni", wide=True),
    Column("INTERNAL", "internal", wide=True),
    Column("ENDPOINTS", "endpoints"),
)

DRIVER = click.Choice(DRIVERS)
MTU = click.IntRange(1, 65535)
VNI = click.IntRange(1, 2**24 - 1)
MODES = "macvlan: bridge, private, vepa, passthru; ipvlan: l2, l3, l3s."
OPTIONS = (
    "Driver option: allow, check-subnet, default-route, encrypted, isolate-ports, kubernetes, routed, vip "
    "(docs/networks.md)."
)
ADD_SUBNET = "More addresses; twice for an IPv4 and an IPv6 subnet that go together."


@click.group(cls=Group, roots={"connect": "attach", "disconnect": "detach"})
def network() -> None:
    """Create, list, inspect, change and remove networks.

    `network connect` is `meshctl attach`, `network disconnect` is `meshctl detach`.
    """


@network.command()
@click.argument("name", type=WORD)
@click.option("-d", "--driver", type=DRIVER, default="overlay", show_default=True, help="Kind of network.")
@click.option(
    "--subnet", "subnets", type=CIDR, multiple=True, help="Addresses; repeatable.  [default: drawn]"
)
@click.option("--gateway", "gateways", type=IP, multiple=True, help="The gateway's address in a subnet.")
@click.option("--ip-range", type=CIDR, multiple=True, help="Draw addresses from here; --ip may name others.")
@click.option("--exclude", type=IP, multiple=True, help="Never give out this address; repeatable.")
@click.option("--ipv6", is_flag=True, help="Add an IPv6 subnet.")
@click.option("--internal", is_flag=True, help="No way out of the network.")
@click.option("--host-access", is_flag=True, help="Each host with an endpoint gets an address there itself.")
@click.option("--broadcast", is_flag=True, help="Carry broadcast and multicast to all endpoints.")
@click.option("--encrypted", is_flag=True, help="Encrypt traffic between hosts by WireGuard.")
@click.option("--kubernetes", is_flag=True, help="Make it a Kubernetes pod network (docs/kubernetes.md).")
@click.option("--mtu", type=MTU, metavar="BYTES", help="Size of a packet.  [default: what fits the underlay]")
@click.option("--vni", type=VNI, metavar="ID", help="VXLAN network identifier.  [default: drawn]")
@click.option("--parent", type=WORD, metavar="IF", help="LAN interface.  [default: the default route's]")
@click.option("--mode", type=WORD, metavar="MODE", help=MODES)
@click.option("--opt", "options", type=KEY_VALUE, multiple=True, help=OPTIONS)
@click.option("--label", "labels", type=KEY_VALUE, multiple=True, help="A label; repeatable.")
@click.pass_obj
def create(invocation: Invocation, /, **wanted: Any) -> None:
    """Create the network NAME.

    It is an overlay for the cluster, a bridge on this host, or the LAN itself (macvlan, ipvlan). If it exists as asked,
    that is no error. If it differs, the error names the difference.
    """
    switched_on = {flag: "yes" for flag in ("encrypted", "kubernetes") if wanted.pop(flag)}
    wanted.update(options={**dict(wanted["options"]), **switched_on}, labels=dict(wanted["labels"]))
    for flag in ("parent", "mode"):
        if wanted[flag] is None:
            del wanted[flag]
    status, made = Client(invocation.socket).post("networks", body=wanted)
    if status == HTTPStatus.OK:
        note(f"network {wanted['name']} exists already, as asked")
    if wanted["driver"] in ON_THE_LAN and not wanted["host_access"]:
        what = f"a host and its own endpoints on {wanted['name']} do not reach each other: the kernel keeps them apart"
        can_have_access = wanted.get("mode") not in ("private", "passthru")
        warn(f"{what}; --host-access gives each host a device of its own there" if can_have_access else what)
    invocation.emit(made, lambda: NETWORKS.lines(invocation, [made]))


@network.command("ls")
@NETWORKS.command
def list_networks(invocation: Invocation) -> list[Record]:
    """List the networks that this host knows."""
    found: list[Record] = Client(invocation.socket).get("networks")
    return found


@network.command()
@several.names("names", NETWORK)
@click.pass_context
def inspect(ctx: click.Context, names: tuple[str, ...]) -> None:
    """Show networks, and who owns their blocks of addresses."""
    client = Client(ctx.obj.socket)
    several.for_each(ctx, names, lambda name: client.get("networks", name), _inspect_lines)


@network.command()
@click.argument("name", type=NETWORK)
@click.option("--add-subnet", "add_subnets", type=CIDR, multiple=True, help=ADD_SUBNET)
@click.option("--gateway", "gateways", type=IP, multiple=True, help="The gateway's address in a new subnet.")
@click.option("--label", "labels", type=KEY_VALUE, multiple=True, help="Set a label.")
@click.option("--label-rm", "remove_labels", metavar="KEY", multiple=True, help="Remove a label.")
@click.pass_obj
def update(invocation: Invocation, /, name: str, **wanted: Any) -> None:
    """Add subnets to the network NAME, or change its labels."""
    if not any(wanted.values()):
        raise click.UsageError("nothing to change: give --add-subnet, --label or --label-rm")
    wanted["labels"] = dict(wanted["labels"])
    found = Client(invocation.socket).patch("networks", name, body=wanted)
    invocation.emit(found, lambda: NETWORKS.lines(invocation, [found]))


@network.command()
@several.names("names", NETWORK)
@click.pass_context
def rm(ctx: click.Context, names: tuple[str, ...]) -> None:
    """Remove networks that have no endpoints. One that is gone already is no error."""
    client = Client(ctx.obj.socket)
    several.for_each(ctx, names, lambda name: removed(lambda: client.delete("networks", name)), lambda _: [])


def _inspect_lines(found: dict[str, Any]) -> list[str]:
    shown = {**found, "created": moment(found.get("created") or None)}  # 0: it was always there
    if "heirs" in shown:
        shown["successors"] = shown.pop("heirs")
    blocks = shown.pop("blocks", None) or []
    lines = pairs((name.replace("_", " "), value) for name, value in shown.items())
    head = ("BLOCK", "OWNER", "FREE")
    rows = [[block.get(column.lower()) for column in head] for block in blocks]
    return [*lines, "", *table(head, rows)] if blocks else lines
