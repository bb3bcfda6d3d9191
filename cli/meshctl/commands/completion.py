"""``meshctl completion``: prints click's completion script for a shell."""

import click
from click.shell_completion import BashComplete, FishComplete, ZshComplete

VARIABLE = "_MESHCTL_COMPLETE"  # the script sets this variable when it runs meshctl to get completions
SHELLS = {kind.name: kind for kind in (BashComplete, ZshComplete, FishComplete)}


@click.command()
@click.argument("shell", type=click.Choice(list(SHELLS)))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print the completion script for a shell.

    To enable completion in the current bash shell, run `source <(meshctl completion bash)`. The Debian
    package installs the scripts for bash, zsh and fish system-wide.
    """
    kind = SHELLS[shell](ctx.find_root().command, {}, "meshctl", VARIABLE)
    # Fill in the template ourselves, because click's source() would run bash to check its version.
    script = kind.source_template % kind.source_vars()
    ctx.obj.emit({"shell": shell, "script": script}, script.splitlines)
