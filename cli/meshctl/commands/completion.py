"""completion: prints the script that completes meshctl's command lines in a shell. The scripts are click's."""

import click
from click.shell_completion import BashComplete, FishComplete, ZshComplete

from meshctl.output import Invocation

VARIABLE = "_MESHCTL_COMPLETE"  # by which click's script asks meshctl at each press of Tab
SHELLS = {kind.name: kind for kind in (BashComplete, ZshComplete, FishComplete)}


@click.command()
@click.argument("shell", type=click.Choice(list(SHELLS)))
@click.pass_obj
@click.pass_context
def completion(ctx: click.Context, invocation: Invocation, shell: str) -> None:
    """Print the completion script for a shell.

    To enable completion in the current bash shell, run `source <(meshctl completion bash)`. The Debian
    package installs the scripts for bash, zsh and fish system-wide.
    """
    kind = SHELLS[shell](ctx.find_root().command, {}, "meshctl", VARIABLE)
    # not kind.source(): for bash, that runs bash to look at its version
    script = kind.source_template % kind.source_vars()
    invocation.emit({"shell": shell, "script": script}, script.splitlines)
