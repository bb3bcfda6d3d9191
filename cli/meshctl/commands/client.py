"""``meshctl client``: laptops and phones that join a network with plain WireGuard."""

import os
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

import click

from meshctl.commands.attach import label_option
from meshctl.errors import CommandError, WrongUsage
from meshctl.group import SuggestingGroup
from meshctl.listing import LABELS, Column, ListTable, Record
from meshctl.output import Invocation, write
from meshctl.params import NETWORK, PORT, WORD, Name, ParsedParamType
from meshctl.report import body_noting_if_existed, note, warn
from meshctl.setup import systemd
from meshctl.setup.ownaddress import is_private
from meshctl.table import abbreviate_names, format_timestamp
from meshctl.wgclients import launch, wgquick

CLIENTS = ListTable(
    Column("NAME", "name", cut=True),
    Column("NETWORK", "network", cut=True),
    Column("HOST", "host"),
    Column("ADDRESSES", "ips"),
    Column("PORT", "port"),
    Column("STATE", "state"),
    Column("HANDSHAKE", lambda each: each["handshake"] and format_timestamp(each["handshake"])),
    Column("KEY", "public_key", wide=True),
    LABELS,
)
SYSTEMD_FOLDER = "/run/meshd"  # where meshd-clients.socket listens
LOCAL_DOMAINS = (".local", ".lan", ".internal", ".home.arpa")
SUBNET_KEYS = ("Address", "DNS", "AllowedIPs")  # the lines of a file that depend on the subnets
BLACK_ON_WHITE, PLAIN = "\x1b[30;107m", "\x1b[0m"


@click.group(cls=SuggestingGroup)
def client() -> None:
    """Let laptops and phones join a network with plain WireGuard.

    A client is an ordinary endpoint: it resolves names, calls services and obeys the network's policy. It
    reaches no other network, and only the hosts that ran `meshctl attach NETWORK --host --clients`.
    """


@client.command()
@click.argument("network", type=NETWORK)
@click.argument("name", type=WORD)
@click.option(
    "--public-key",
    type=ParsedParamType("key", wgquick.parse_key),
    help="The client's public key, from `wg pubkey`. The file then lacks the private key.  "
    "[default: create a key pair]",
)
@click.option("--qr", is_flag=True, help="Print the file as a QR code, for the WireGuard app of a phone.")
@click.option(
    "--server",
    type=ParsedParamType("host[:port]", wgquick.parse_server),
    help="The name or address at which the client reaches this host.  [default: the host's address]",
)
@click.option(
    "--port", type=PORT, help="The client's UDP port on this host.  [default: the first free one from 17950]"
)
@label_option
@click.pass_obj
def add(
    invocation: Invocation,
    /,
    public_key: str | None,
    qr: bool,
    server: wgquick.ServerAddress | None,
    **wanted: Any,
) -> None:
    """Add a client to NETWORK, and print its wg-quick file.

    The client connects to the host on which you run this command. meshd does not keep the private key, so
    save the output. To print the file again without that key, repeat the command with --public-key.
    """
    if qr and public_key:
        raise WrongUsage("--qr and --public-key are mutually exclusive: the app needs the private key")
    if qr and invocation.output == "json":
        raise WrongUsage("--qr and -o json are mutually exclusive")
    private_key, public_key = (None, public_key) if public_key else wgquick.new_key_pair()
    daemon = invocation.client.for_all_hosts()
    name = wanted["name"]
    _start_helper(invocation)
    body = {key: value for key, value in wanted.items() if value is not None}
    response = daemon.post("clients", body={**body, "public_key": public_key})
    settings = body_noting_if_existed(response, f"client {name} already exists")
    try:
        text = wgquick.render(settings, private_key, server)
        if qr:
            write(_qr_code(text))
        else:
            invocation.emit({**settings, "config": text}, text.splitlines)
    except BaseException:
        if response[0] == 201:  # without its file, the new client is useless
            with suppress(CommandError):
                daemon.delete("clients", name, network=wanted["network"])
        raise
    if private_key is None:
        note("the file works only once you have inserted the client's private key")
    _print_connection_hints(settings, server)


def _print_connection_hints(settings: Record, server: wgquick.ServerAddress | None) -> None:
    """Say what else a new client needs in order to connect."""
    name = settings["client"]["name"]
    port = settings["client"]["port"]
    endpoint = wgquick.server_host_and_port(settings, server)
    note(f"{name} connects to {endpoint} over UDP; firewalls must let that through")
    behind_nat = settings["behind_nat"] or _is_site_local(wgquick.server_host_and_port(settings, None))
    if _is_site_local(endpoint) or (behind_nat and server is None):
        warn(
            f"{endpoint} is not reachable from the internet, so the file works only on its LAN. To connect "
            "from elsewhere, put the public address into the file's Endpoint line (as --server does), and "
            f"forward UDP port {port} on the router or open it in the cloud's firewall. Behind carrier-grade "
            "NAT, add the client on a host with a public address instead"
        )
    elif server and server.port not in (None, port):
        note(f"this host listens on UDP port {port}, so a router must forward port {server.port} to it")
    elif behind_nat:
        note(f"if {endpoint} is on a router, that router must forward the port to this host")
    warn(*settings.get("warnings", ()))
    if settings["internal"]:
        warn(
            "the network is internal, so its name server resolves only the cluster's names; to keep "
            "resolving other names while connected, delete the file's DNS line"
        )


def _is_site_local(endpoint: str) -> bool:
    """Return whether HOST:PORT has a meaning only within one site. Names are not resolved."""
    host = endpoint.rpartition(":")[0].strip("[].").lower()
    try:
        ip = ip_address(host)
    except ValueError:
        return "." not in host or host.endswith(LOCAL_DOMAINS)
    return is_private(endpoint) or ip.is_loopback or ip.is_link_local or ip.is_unspecified


def _start_helper(invocation: Invocation) -> None:
    """Start the helper, unless systemd is in charge of it or the daemon will refuse this user."""
    folder = str(launch.socket_path(invocation.socket).parent)
    if os.geteuid() == 0 and not (systemd.is_init_system() and folder == SYSTEMD_FOLDER):
        invocation.client.get("status")  # fails with the usual advice if the daemon is down
        launch.start(invocation.socket)


def _qr_code(text: str) -> str:
    """Draw a QR code for a terminal. It has its own colours, because not all apps read an inverted code."""
    import segno

    rows = [[*row] for row in segno.make_qr(text, error="l").matrix_iter(border=4)]
    rows.append([0] * len(rows[0]))  # a character shows two rows, and their number is odd
    lines = (
        "".join(" ▄▀█"[2 * upper + lower] for upper, lower in zip(*pair, strict=True))
        for pair in zip(rows[::2], rows[1::2], strict=True)
    )
    return "".join(f"{BLACK_ON_WHITE}{line}{PLAIN}\n" for line in lines)


@client.command()
@click.argument("network", type=NETWORK)
@click.argument("name", type=Name("clients"))
@click.pass_obj
def move(invocation: Invocation, network: str, name: str) -> None:
    """Move a client out of a retired subnet.

    Run this on the client's host. It prints the lines to replace in the client's file, and the client is cut
    off until the file has them. It keeps its keys, port and labels. If it need not move, nothing is changed.
    """
    body = {"network": network, "name": name}
    _, settings = invocation.client.for_all_hosts().post("clients", "move", body=body)
    lines = wgquick.render(settings, None, None).splitlines()
    changed = [line for line in lines if line.startswith(SUBNET_KEYS)]
    invocation.emit({**settings, "lines": changed}, lambda: changed)
    note(f"if the file on {name} has other lines, take its tunnel down, replace them, and bring it up again")


@client.command("ls")
@CLIENTS.command
def list_clients(invocation: Invocation) -> list[Record]:
    """List the clients of all hosts."""
    found = invocation.client.for_all_hosts().records("clients")
    warn(
        *(f"client {each['network']}/{each['name']}: {each['problem']}" for each in found if each["problem"])
    )
    return found


@client.command()
@click.argument("network", type=NETWORK)
@click.argument("name", type=Name("clients"))
@click.pass_obj
def rm(invocation: Invocation, network: str, name: str) -> None:
    """Remove a client, and cut it off at once.

    Run this on any host. It succeeds only if the client's host confirms the removal, and so fails for an
    unknown NAME.
    """
    result = invocation.client.for_all_hosts().delete("clients", name, network=network)
    if hosts := result["unanswered"]:
        warn(
            f"{name} is removed, but {abbreviate_names(hosts)} could not be asked; "
            "if you have also added a client "
            "of that name there, repeat the command later"
        )
    invocation.emit(result, list)


@client.command()
@click.option(
    "--background", is_flag=True, help="Return once the helper runs. It exits when it has no clients."
)
@click.option("--on-demand", is_flag=True, hidden=True, help="Exit when there are no clients.")
@click.pass_obj
def serve(invocation: Invocation, background: bool, on_demand: bool) -> None:
    """Run the helper that serves this host's clients.

    systemd starts the helper when it is needed. Without systemd, run this command as root at boot.
    """
    if background:
        launch.start(invocation.socket)
    else:
        from meshctl.wgclients import helper  # slow to import

        helper.run(invocation.socket, on_demand=on_demand)
