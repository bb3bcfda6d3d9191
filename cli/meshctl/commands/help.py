"""``meshctl help COMMAND``, which is the same as ``meshctl COMMAND --help``."""

import click

from meshctl.errors import WrongUsage


@click.command("help")
@click.argument("words", nargs=-1, metavar="[COMMAND]...")
@click.pass_context
def help(ctx: click.Context, words: tuple[str, ...]) -> None:  # noqa: A001  # main.py looks it up by name
    """Show help for a command, for example `meshctl help network create`."""
    shown = ctx.find_root()
    for word in words:
        if not isinstance(shown.command, click.Group):
            raise WrongUsage(f"{shown.command_path} has no subcommands", f"{shown.command_path} --help")
        name, command, _ = shown.command.resolve_command(shown, [word])
        shown = click.Context(command or shown.command, parent=shown, info_name=name)
    text = shown.get_help()
    ctx.obj.emit({"command": shown.command_path, "help": text}, text.splitlines)
