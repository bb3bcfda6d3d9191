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

SHARED_MIN = 4
"""A command that has this many options in common with an earlier one refers to that command for them."""

LIST_OPTIONS = """
## List options

Commands that print a list take these options:

| Option | Description |
| --- | --- |
| `-q, --quiet` | Print only the column that identifies each entry. |
| `--filter COLUMN=VALUE` | Show only entries whose COLUMN equals VALUE. Names and ids also match in part. In a list with labels, use label=KEY or label=KEY=VALUE. Repeatable. |
| `--format TEMPLATE` | Docker-style output template: '{{.NAME}}', 'table ...' or json. |
| `--sort COLUMN` | Sort by this column. Prefix it with - for descending order. |
"""

Options = dict[str, str]
"""The help text of each option, by its flags."""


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
        "`meshctl COMMAND --help` prints the same information as this page. "
        "A command that takes arguments has a usage line, which omits its options.",
        *index,
        LIST_OPTIONS,
        *_sections(root, {}),
    )


def _sections(ctx: click.Context, tables: dict[str, Options]) -> Iterator[str]:
    """Describe a command and its subcommands. ``tables`` collects the option tables, by command."""
    command = ctx.command
    yield f"## {ctx.command_path}"
    arguments = [piece for piece in command.collect_usage_pieces(ctx) if piece != command.options_metavar]
    if arguments and not isinstance(command, click.Group):
        yield _text_block(" ".join([ctx.command_path, *arguments]))
    yield from map(_paragraph, inspect.cleandoc(command.help or "").partition("\f")[0].split("\n\n"))
    records = [
        param.get_help_record(ctx)
        for param in command.get_params(ctx)
        if isinstance(param, click.Option) and (ctx.parent is None or not COMMON_OPTIONS & {*param.opts})
    ]
    options = dict(filter(None, records))
    references = [_extract_list_options(options), _extract_shared_options(options, tables)]
    tables[ctx.command_path] = options
    yield table(("Option", "Description"), [(code(flags), text) for flags, text in options.items()])
    yield from references
    if isinstance(command, click.Group):
        for name in command.list_commands(ctx):
            inner = command.get_command(ctx, name)
            if not inner.hidden:
                yield from _sections(click.Context(inner, parent=ctx, info_name=name), tables)


def _extract_list_options(options: Options) -> str:
    """Remove the options that all lists have, and return the sentence that replaces them."""
    if "--sort COLUMN" not in options:
        return ""
    del options["--sort COLUMN"], options["--filter COLUMN=VALUE"]
    (quiet,) = re.findall(r"the (.+) column", options.pop("-q, --quiet"))
    (columns,) = re.findall(r"Columns: .+", options.pop("--format TEMPLATE"))
    return f"Takes the [list options](#list-options); `-q` prints {quiet}. {columns}"


def _extract_shared_options(options: Options, tables: dict[str, Options]) -> str:
    """Remove the options that an earlier command's table has too, and return the sentence that replaces them."""
    for path, earlier in tables.items():
        shared = [flags for flags, text in options.items() if earlier.get(flags) == text]
        if len(shared) >= SHARED_MIN:
            for flags in shared:
                del options[flags]
            names = re.findall(r"--[\w-]+", " ".join(shared))
            return f"Takes these options of [`{path}`](#{path.replace(' ', '-')}): {code(*names)}."
    return ""


def _text_block(text: str) -> str:
    return f"```text\n{text}\n```"


def _paragraph(text: str) -> str:
    """Wrap a paragraph of help. One that click leaves unwrapped becomes a code block."""
    if text.lstrip().startswith("\b"):
        return _text_block(textwrap.dedent(text.partition("\n")[2]))
    escaped = re.sub(r"\s+", " ", text).replace("*", r"\*")
    return textwrap.fill(escaped, 120, break_on_hyphens=False, break_long_words=False)
