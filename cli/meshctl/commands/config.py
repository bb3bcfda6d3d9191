"""``meshctl config``: the daemon's settings, their sources, and changes that are not in effect yet."""

import click

from meshctl.listing import Column, Listing, Record
from meshctl.output import Invocation
from meshctl.table import printable


def _waiting(setting: Record) -> str | None:
    if setting.get("next") == setting.get("value"):
        return None
    return f"{printable(setting.get('next'))} after a {setting.get('change')}"


SETTINGS = Listing(
    Column("KEY", "key"),
    Column("VALUE", "value", cut=True),
    Column("FROM", lambda setting: "default" if setting.get("source") == "default" else "file"),
    Column("WAITING", _waiting),
    Column("CHANGE", "change", wide=True),
    Column("FILE", lambda each: None if each.get("source") == "default" else each.get("source"), wide=True),
    quiet="KEY",
)


@click.command()
@SETTINGS.command
def config(invocation: Invocation) -> list[Record]:
    """Show the daemon's current settings, and whether each is a default or comes from a file.

    The WAITING column shows values that were changed in the file but are not in effect yet. They need
    `meshctl reload` or a restart. With -o wide, the CHANGE column shows which of the two each setting needs.
    """
    return invocation.client.records("settings")
