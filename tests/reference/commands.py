"""docs/reference/commands.md: every meshctl command, from its help text."""

import inspect
import re
import textwrap
from collections.abc import Iterator

import click

from meshctl import main
from tests.reference.markdown import code, document, table

COMMON_OPTIONS = {"--help", "--output", "--json"}
"""Every command takes these, so only the first section lists them."""


def page() -> str:
    root = click.Context(main.cli, info_name="meshctl", **main.cli.context_settings)
    index = [
        table(
            (heading, "Purpose"),
            [(f"[`{name}`](#meshctl-{name})", text) for name, (_, text) in section.items()],
        )
        for heading, section in main.SECTIONS.items()
    ]
    return document(
        "Command reference",
        "the help texts in cli/meshctl",
        "`meshctl COMMAND --help` prints the same text as this page.",
        *index,
        *_sections(root),
    )


def _sections(ctx: click.Context) -> Iterator[str]:
    command = ctx.command
    yield f"## {ctx.command_path}"
    yield "    " + " ".join([ctx.command_path, *command.collect_usage_pieces(ctx)])
    yield from map(_paragraph, inspect.cleandoc(command.help or "").partition("\f")[0].split("\n\n"))
    records = [
        param.get_help_record(ctx)
        for param in command.get_params(ctx)
        if isinstance(param, click.Option) and (ctx.parent is None or not COMMON_OPTIONS & {*param.opts})
    ]
    yield table(("Option", "Description"), [(code(flags), text) for flags, text in filter(None, records)])
    if isinstance(command, click.Group):
        for name in command.list_commands(ctx):
            inner = command.get_command(ctx, name)
            if not inner.hidden:
                yield from _sections(click.Context(inner, parent=ctx, info_name=name))


def _paragraph(text: str) -> str:
    """Wrap a paragraph of help. One that click leaves unwrapped becomes a code block."""
    if text.lstrip().startswith("\b"):
        return textwrap.indent(textwrap.dedent(text.partition("\n")[2]), "    ")
    escaped = re.sub(r"\s+", " ", text).replace("*", r"\*")
    return textwrap.fill(escaped, 120, break_on_hyphens=False, break_long_words=False)
