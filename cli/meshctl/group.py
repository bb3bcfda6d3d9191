"""Additions to click: lazy imports, suggestions for mistyped commands, and options that commands share."""

import importlib
import shlex
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn, TypeVar

import click

from meshctl.errors import WrongUsage
from meshctl.output import FORMATS, Invocation
from meshctl.report import TYPOGRAPHIC, closest_match, report

F = TypeVar("F", bound=Callable[..., Any])

JSON_HELP = "Same as -o json."
SAME = {"list": "ls", "ls": "list", "delete": "rm", "remove": "rm"}
"""Alias -> command name. Aliases are not listed in the help."""


class HintingCommand(click.Command):
    """A command that answers a surplus argument with ``hint``, in which {} stands for that argument."""

    def __init__(self, *args: Any, hint: str, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.hint = hint

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the command line. A surplus argument is reported in preference to a missing option."""
        try:
            return super().parse_args(ctx, [*args])
        except click.UsageError:
            _, surplus, _ = self.make_parser(ctx).parse_args(args)
            words = " ".join(surplus)
            if not surplus or TYPOGRAPHIC.search(words):  # pasted dashes have their own hint
                raise
            hint = self.hint.format(shlex.quote(surplus[0]))
            raise WrongUsage(f"unexpected argument: {words}", hint) from None


class SuggestingGroup(click.Group):
    """A click group that suggests the closest command for a typo, and shows its help if run without one.

    ``roots`` maps a subcommand's name to the top-level command that it is an alias of. For example, `network
    connect` runs `attach`.
    """

    def __init__(self, *args: Any, roots: Mapping[str, str] | None = None, **kwargs: Any) -> None:
        # Without arguments, our parse_args shows the help. click could do that too, but its exit status then
        # varies by version.
        kwargs["no_args_is_help"] = False
        super().__init__(*args, **kwargs)
        self.roots = roots or {}

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the group's options. Without arguments, show the help and exit 0, like docker and kubectl."""
        if not (args or ctx.resilient_parsing or self.invoke_without_command):
            click.echo(ctx.get_help())
            ctx.exit()
        return super().parse_args(ctx, args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return the command with this name or alias, or None."""
        root = ctx.find_root()
        if cmd_name in self.roots and isinstance(root.command, click.Group):
            return root.command.get_command(root, self.roots[cmd_name])
        return super().get_command(ctx, cmd_name) or super().get_command(ctx, SAME.get(cmd_name, ""))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that ``args`` starts with. Raises WrongUsage if there is none."""
        if self.get_command(ctx, args[0]) is None and not ctx.resilient_parsing:
            meant = closest_match(args[0], self.list_commands(ctx))
            hint = f"did you mean {ctx.command_path} {meant}?" if meant else f"{ctx.command_path} --help"
            raise WrongUsage(f"no such command: {ctx.command_path} {args[0] or repr('')}", hint)
        return super().resolve_command(ctx, args)


class LazyGroup(SuggestingGroup):
    """The root group, which imports a command only when it is used.

    ``sections`` has each command's module and summary under a heading, so that ``--help`` needs no imports.
    """

    def __init__(
        self, *args: Any, sections: Mapping[str, Mapping[str, tuple[str, str]]], **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self.sections = sections
        self.table = {name: entry for section in sections.values() for name, entry in section.items()}

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the commands' names, in the order in which ``--help`` lists them."""
        return list(self.table)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return the command, or None."""
        if cmd_name not in self.table:
            return None
        module = importlib.import_module(f"meshctl.{self.table[cmd_name][0]}")
        command: click.Command = getattr(module, cmd_name)
        return add_output_options(command)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the command list of ``--help``, without importing any command."""
        width = max(map(len, self.table))
        for heading, section in self.sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), text) for name, (_, text) in section.items()])

    def main(
        self, args: Sequence[str] | None = None, prog_name: str | None = None, *_: Any, **extra: Any
    ) -> NoReturn:
        """Run one command line and exit with its status. Failures are printed by report.py, not by click."""
        extra.pop("standalone_mode", None)
        try:
            status = super().main(args, prog_name or self.name, standalone_mode=False, **extra)
        except BaseException as error:
            raise SystemExit(report(error)) from None
        raise SystemExit(status if isinstance(status, int) else 0)


def combine_options(*parameters: Callable[[Any], Any]) -> Callable[[F], F]:
    """Combine click options and arguments into one decorator. The help lists them in this order."""

    def decorate(command: F) -> F:
        for parameter in reversed(parameters):
            command = parameter(command)
        return command

    return decorate


def repeatable_option(*names: str, text: str, **settings: Any) -> Callable[[F], F]:
    """Add an option that may be given several times. ``text`` is its help."""
    return click.option(*names, multiple=True, help=f"{text} Repeatable.", **settings)


def require_exactly_one(command: str, kind: str, given: Mapping[str, object]) -> None:
    """Raise WrongUsage unless exactly one parameter has a value. ``kind`` is "option" or "argument"."""
    count = sum(map(bool, given.values()))
    if count == 0:
        raise WrongUsage(f"missing {kind}: {' or '.join(given)}", f"meshctl {command} --help")
    if count > 1:
        raise WrongUsage(
            f"{' and '.join(filter(given.get, given))} are mutually exclusive", f"meshctl {command} --help"
        )


def add_output_options(command: click.Command) -> click.Command:
    """Add the options ``-o`` and ``--json`` to a command and its subcommands, where they are missing."""
    if isinstance(command, click.Group):
        for inner in command.commands.values():
            add_output_options(inner)
        if not command.invoke_without_command:
            return command
    if not any("-o" in param.opts for param in command.params):
        option = partial(click.Option, expose_value=False, callback=_set_output_format)
        command.params += [
            option(["-o", "--output"], type=click.Choice(FORMATS), help="Output format."),
            option(["--json"], is_flag=True, help=JSON_HELP),
        ]
    return command


def _set_output_format(ctx: click.Context, param: click.Parameter, value: Any) -> None:
    if value and (invocation := ctx.find_object(Invocation)):
        invocation.output = "json" if param.name == "json" else value
