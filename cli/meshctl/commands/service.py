"""``meshctl service``: sends requests to the daemon, which validates them."""

from typing import Any

import click

from meshctl import batch, checkoptions, closedports
from meshctl.commands import servicedrain
from meshctl.confirmation import delete_and_warn, offline_option
from meshctl.group import SuggestingGroup, combine_options, repeatable_option
from meshctl.listing import Column, ListTable, Record
from meshctl.output import Invocation
from meshctl.params import NETWORK, WORD
from meshctl.report import body_noting_if_existed, warn
from meshctl.table import abbreviate_names, format_timestamp, format_value, key_value_lines, table


def _ready_backends_cell(service: Record) -> str:
    backends = service["backends"]
    return f"{sum(backend['state'] == 'ready' for backend in backends)}/{len(backends)}"


def _ips(service: Record) -> list[str]:
    former = service.get("former_ips", ())
    return [f"{each} (old)" if each in former else each for each in service.get("ips", ())]


SERVICES = ListTable(
    Column("NAME", "name", cut=True),
    Column("ID", "id", wide=True),
    Column("NETWORK", "network"),
    Column("IPS", _ips),
    Column("PORTS", "ports"),
    Column("PUBLISHED", "published"),
    Column("READY", _ready_backends_cell),
    Column("SELECTOR", "selector", wide=True),
    Column("CHECK", "check", wide=True),
    Column("AFFINITY", "affinity", wide=True),
    Column("SPREAD", "spread", wide=True),
    Column("HTTPS", "https", wide=True),
    Column("LAN_ADDRESSES", lambda service: service.get("lan_addresses", []), wide=True),
)
SETTINGS = ("ports", "selector", "published", "check", "affinity", "https", "spread", "lan_addresses")
AFFINITY = "Send all connections from one client address to the same backend."
SPREAD = "Balance published ports over all backends, instead of preferring those on the host that is called."


settings = combine_options(  # shared by create and update
    click.option(
        "--select",
        "selector",
        metavar="KEY=VALUE",
        multiple=True,
        help="Use the endpoints that have this label as backends. Repeatable; all must match.",
    ),
    repeatable_option(
        "--port",
        "ports",
        metavar="PORT[:BACKEND_PORT][/udp]",
        text="A port of the service, and the backends' port if that differs. Both can be ranges: 90-99.",
    ),
    repeatable_option(
        "-p",
        "--publish",
        "published",
        metavar="[ADDRESS:]HOST_PORT:PORT[/udp][@HOST,...|@*]",
        text="Open HOST_PORT on every host, and forward it to the service's PORT. With an ADDRESS or a "
        "subnet, or with the names of hosts, open it only there. A host that joins later opens it only on "
        "the same private LAN, or with @*. Both ports can be ranges.",
    ),
    checkoptions.options,
    repeatable_option(
        "--https",
        "https",
        metavar="HOST_NAME",
        text="Have Traefik send HTTPS requests for this host name to the first TCP port.",
    ),
    repeatable_option(
        "--lan-address",
        "lan_addresses",
        metavar="ADDRESS",
        text="An unused address of the hosts' LAN. One host answers for it and serves the published ports "
        "there, and another takes over if that host fails.",
    ),
)


@click.group(cls=SuggestingGroup)
def service() -> None:
    """Create, list, inspect, update and remove load-balanced services.

    A service has a stable address and a DNS name on its network. The kernel distributes connections to that
    address over the service's healthy backends. If several networks have a service with the same name, write
    NETWORK/NAME.
    """


service.add_command(servicedrain.drain)
service.add_command(servicedrain.undrain)


@service.command()
@click.argument("network", type=NETWORK)
@click.argument("name", type=WORD)
@settings
@click.option("--affinity", is_flag=True, help=AFFINITY)
@click.option("--spread", is_flag=True, help=SPREAD)
@offline_option
@click.pass_obj
def create(invocation: Invocation, /, offline: str | None, **wanted: Any) -> None:
    """Create the service NAME on NETWORK.

    Without --select, its backends are the endpoints whose name or alias is NAME. It is not an error if the
    service already exists with the same settings.
    """
    if not wanted["ports"]:
        raise click.UsageError("a service needs at least one --port, such as --port 80:8000")
    wanted["check"] = checkoptions.pop_check_options(wanted) or ""
    response = invocation.client.for_all_hosts().post("services", body=wanted, offline=offline)
    _print_service(
        invocation,
        body_noting_if_existed(response, f"service {response[1]['name']} already exists with these settings"),
    )
    if wanted["published"]:
        closedports.warn_about(invocation.client, service=response[1]["id"])


@service.command("ls")
@click.option("--network", type=NETWORK, help="List only the services of this network.")
@SERVICES.command
def list_services(invocation: Invocation, network: str | None) -> list[Record]:
    """List services, and how many of their backends are ready."""
    return invocation.client.records("services", network=network)


@service.command()
@batch.names_argument("names", WORD)
@click.pass_context
def inspect(ctx: click.Context, names: tuple[str, ...]) -> None:
    """Show details of services, including their backends."""
    batch.run_for_each_name(ctx, names, lambda name: ctx.obj.client.get("services", name), _inspect_lines)


@service.command()
@click.argument("name", type=WORD)
@settings
@click.option("--affinity/--no-affinity", default=None, help=AFFINITY)
@click.option("--spread/--no-spread", default=None, help=SPREAD)
@click.option("--no-select", is_flag=True, help="Select backends by the service's name again.")
@click.option("--no-publish", is_flag=True, help="Close all published ports.")
@click.option("--no-check", is_flag=True, help="Remove the health check.")
@click.option("--no-https", is_flag=True, help="Remove the service's routes from Traefik.")
@click.option("--no-lan-address", is_flag=True, help="Remove the service's LAN addresses.")
@offline_option
@click.pass_obj
def update(invocation: Invocation, /, name: str, offline: str | None, **given: Any) -> None:
    """Change the settings of the service NAME. Its address stays the same.

    An option replaces the whole setting: to add a port, give --port for the existing ports too. --check and
    each --check-* option are separate settings.

    If the service loses a port, a name or backends, the command fails unless the affected hosts confirm that.
    """
    given["check"] = checkoptions.pop_check_options(
        given, lambda: invocation.client.get("services", name)["check"]
    )
    changes = {key: given[key] for key in SETTINGS if given[key] not in (None, ())}
    for option, key, empty in (
        ("select", "selector", ()),
        ("publish", "published", ()),
        ("check", "check", ""),
        ("https", "https", ()),
        ("lan-address", "lan_addresses", ()),
    ):
        if given[f"no_{option.replace('-', '_')}"]:
            if key in changes:
                raise click.UsageError(f"--{option} and --no-{option} are mutually exclusive")
            changes[key] = empty
    if not changes:
        raise click.UsageError(
            "nothing to change: give --select, --port, --publish, --check, --https, --lan-address, "
            "--affinity or --spread"
        )
    updated = invocation.client.for_all_hosts().patch("services", name, body=changes, offline=offline)
    _print_service(invocation, updated)
    if changes.get("published") or changes.get("lan_addresses"):
        closedports.warn_about(invocation.client, service=updated["id"])


@service.command()
@click.argument("name", type=WORD)
@click.pass_obj
def move(invocation: Invocation, name: str) -> None:
    """Move the service NAME out of a retired subnet.

    The service gets a new address. The old one keeps working until nothing else is left in that subnet, so
    move a service before you restart its callers.
    """
    _print_service(invocation, invocation.client.for_all_hosts().post("services", "move", name)[1])


@service.command()
@batch.names_argument("names", WORD)
@offline_option
@click.pass_context
def rm(ctx: click.Context, names: tuple[str, ...], offline: str | None) -> None:
    """Remove services. Their backends keep running.

    It is not an error if a service does not exist. A service cannot be removed while a running container
    on any host declares it in its label.

    If a host that publishes the service or has endpoints on its network does not confirm, the command fails.
    """

    def remove(name: str) -> Record:
        return delete_and_warn(
            lambda: ctx.obj.client.for_all_hosts().delete("services", name, offline=offline)
        )

    batch.run_for_each_name(ctx, names, remove, lambda _: [])


def _print_service(invocation: Invocation, found: Record) -> None:
    warn(*found["warnings"])
    SERVICES.show(invocation, found)


def _inspect_lines(found: Record) -> list[str]:
    shown = {**found, "created": format_timestamp(found["created"]), "ips": _ips(found)}
    shown.pop("former_ips", None)
    backends = shown.pop("backends")
    holders = shown.pop("lan_holders", [])
    for key in ("warnings", "lan_addresses"):
        if not shown.get(key):
            shown.pop(key, None)
    if not shown.get("label"):
        shown = {key: value for key, value in shown.items() if key not in ("label", "follows_label")}
    lines = key_value_lines(shown.items())
    if holders:
        rows = [[each[key] for key in ("address", "host", "state", "reason")] for each in holders]
        lines += ["", *table(("LAN ADDRESS", "HOST", "STATE", "REASON"), rows)]
    if not backends:
        return [*lines, "", "No endpoint matches this service."]
    head = ("ENDPOINT", "HOST", "IPS", "STATE", "REASON")
    lines += ["", *table(head, [[backend[column.lower()] for column in head] for backend in backends])]
    if used := [each["endpoint"] for each in backends if each["active"] and each["state"] != "ready"]:
        names = format_value(abbreviate_names(used))
        lines += ["", f"For lack of a ready backend, new connections still go to {names}."]
    return lines
