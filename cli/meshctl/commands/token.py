"""``meshctl token``: creates, lists and revokes join tokens."""

import base64
import hashlib
import math

import click

from meshctl.errors import WrongUsage
from meshctl.group import Group
from meshctl.listing import Column, Listing, Record
from meshctl.output import Invocation
from meshctl.params import DURATION
from meshctl.report import note, warn
from meshctl.setup.token import PREFIX, Token, decode, encode, from_daemon
from meshctl.table import first_few, moment, printable

ID_DIGITS = 8

TOKENS = Listing(
    Column("ID", "id"),
    Column("KIND", "kind"),
    Column("STATE", "state"),
    Column("HOST", lambda token: token.get("host") or None, cut=True),
    Column("CREATED", lambda token: moment(token.get("created"), local=True), wide=True),
    Column("EXPIRES", lambda token: moment(token.get("expires"), local=True)),
    Column("JOINED", "joined", cut=True),
    quiet="ID",
)


@click.group(cls=Group, invoke_without_command=True)
@click.option("--once", is_flag=True, help="Create a token that only one host can use.")
@click.option(
    "--expires",
    type=DURATION,
    metavar="TIME",
    help="Create a token that expires after this time, such as 30m or 24h.",
)
@click.pass_context
def token(ctx: click.Context, once: bool, expires: float | None) -> None:
    """Print a token that lets other hosts join the cluster. Keep it secret.

    Without options, this prints the shared token, which contains the ring key. With --once or --expires, the
    token has its own key, and this host must be running when another host joins with it. Rotating the ring
    key or expelling a host invalidates all tokens.
    """
    own_key = once or expires is not None
    if ctx.invoked_subcommand is not None:
        if own_key:
            raise WrongUsage("--once and --expires apply only when creating a token", "meshctl token --help")
        return
    client = ctx.obj.client
    hidden = own_key and any(each.get("self") and each.get("behind_nat") for each in client.get("members"))
    if own_key:
        _, answer = client.post("invitations", body={"once": once, "expires_s": math.ceil(expires or 0)})
    else:
        answer = client.get("token")
    made = from_daemon(answer)
    if hidden:
        warn(
            f"this host is behind NAT, so the token works only on its LAN ({', '.join(made.seeds)}); "
            "to join a host elsewhere, create the token on a host that is not behind NAT"
        )
    text = encode(made)
    document = {"token": text, "join": f"meshctl join {text}", "seeds": answer["seeds"], "id": _id_of(made)}
    ctx.obj.emit(document, lambda: [text])


@token.command("ls")
@TOKENS.command
@click.option("--all", "-a", "all_", is_flag=True, help="Include tokens that recently became invalid.")
def list_tokens(invocation: Invocation, all_: bool) -> list[Record]:
    """List the valid tokens of all members, without their keys."""
    found = invocation.client.get("tokens")
    if found["unanswered"]:
        warn(
            f"tokens created on {first_few(found['unanswered'])} are not listed: unreachable, or not upgraded"
        )
    return [each for each in found["tokens"] if all_ or each["state"] == "valid"]


@token.command()
@click.argument("id_", metavar="ID")
@click.pass_obj
def revoke(invocation: Invocation, id_: str) -> None:
    """Revoke a token that was created with --once or --expires.

    ID is an id from `meshctl token ls`, or the token itself. Hosts that joined with the token remain members.
    To invalidate the shared token, run `meshctl key rotate`.
    """
    wanted = _id_of(decode(id_)) if PREFIX in id_.lower() else id_.lower()
    if len(wanted) != ID_DIGITS or not wanted.isalnum():
        raise WrongUsage("that is neither a token nor a token id", "meshctl token ls lists the ids")
    found = invocation.client.delete("tokens", wanted)
    if found["joined"]:
        note(f"hosts that joined with it stay members: {printable(found['joined'])}")
    invocation.emit(found, lambda: [f"token {printable(found['id'])} is revoked"])


def _id_of(made: Token) -> str:
    return hashlib.sha256(base64.b64decode(made.key.partition(":")[2])).hexdigest()[:ID_DIGITS]
