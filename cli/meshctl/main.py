"""The command table of meshctl: which module holds which command.

Only click and this table are imported before the command is known. People and health checks run `meshctl members` all
the time, and click alone takes half of its time."""

import gc

import click

from meshctl import __version__
from meshctl.errors import WrongUsage
from meshctl.group import JSON_HELP, LazyGroup
from meshctl.output import FORMATS, Format, Invocation

DEFAULT_SOCKET = "/run/meshd/api.sock"
GC_THRESHOLD = 1_000_000  # allocations before the first collection: none while 100,000 endpoints are read

COMMANDS: dict[str, tuple[str, str]] = {
    "install": ("setup.install", "Install units and settings for a meshd that pip installed."),
    "uninstall": ("setup.uninstall", "Remove what install wrote."),
    "init": ("setup.join", "Make this host the first of a cluster."),
    "token": ("commands.token", "Make, list and revoke the tokens that hosts join with."),
    "join": ("setup.join", "Make this host a member of a cluster."),
    "status": ("commands.status", "Whether all is well, or what to do."),
    "members": ("commands.cluster", "The cluster's hosts as this one sees them."),
    "config": ("commands.config", "The settings in force, and where each came from."),
    "reload": ("commands.lifecycle", "Have the daemon read its configuration anew."),
    "drain": ("commands.lifecycle", "Let this host take no new endpoints."),
    "undrain": ("commands.lifecycle", "Let this host take new endpoints again."),
    "leave": ("commands.lifecycle", "Take this host out of the cluster."),
    "forget": ("commands.lifecycle", "Give up a host that is off for good."),
    "expel": ("commands.key", "Throw out a host that is not trusted any more."),
    "key": ("commands.key", "The key that all hosts share, and the operator's."),
    "network": ("commands.network", "Create, list, inspect, change and remove networks."),
    "attach": ("commands.attach", "Give a network namespace an endpoint on a network."),
    "detach": ("commands.attach", "Remove an endpoint."),
    "run": ("commands.run", "Run a command in a fresh namespace on a network."),
    "docker": ("commands.docker", "Make Docker networks of the cluster's networks."),
    "endpoint": ("commands.endpoint", "List and inspect endpoints."),
    "dns": ("commands.dns", "Names for addresses that are no container's."),
    "bridge": ("commands.bridge", "Bridges to the LAN, and their ports."),
    "doctor": ("commands.doctor", "Check this host, or all, line by line."),
    "top": ("commands.watch", "What this host's endpoints send and receive, live."),
    "capture": ("commands.watch", "The packets of an endpoint or a network."),
    "report": ("commands.doctor", "Write one file to send with a question."),
    "map": ("commands.map", "Write or serve the cluster as a web page."),
    "trace": ("commands.trace", "What is wrong between two endpoints, and where."),
    "ping": ("commands.trace", "What is between this host and another."),
    "diff": ("commands.cluster", "Compare desired against kernel state."),
    "events": ("commands.events", "What happened lately; --follow for what happens."),
    "metrics": ("commands.cluster", "The daemon's counters, in Prometheus' text format."),
    "completion": ("commands.completion", "Print the completion script for a shell."),
    "cni": ("commands.cni", "The plugin for container runtimes that speak CNI."),
    "netavark": ("commands.netavark", "The plugin for podman 5 and later."),
    "lab": ("lab.commands", "Hosts in namespaces on this machine."),
    "help": ("commands.help", "Show the help of a command."),
    "version": ("commands.cluster", "Versions of meshctl and of the daemon."),
}
"""Command -> the module that defines it under the same name, and its line in ``--help``."""


@click.command(
    "meshctl", cls=LazyGroup, table=COMMANDS, context_settings={"help_option_names": ["-h", "--help"]}
)
@click.option(
    "--socket",
    metavar="PATH",
    envvar="MESHD_SOCKET",
    show_envvar=True,
    default=DEFAULT_SOCKET,
    show_default=True,
    help="The daemon's API.",
)
@click.option(
    "-o", "--output", type=click.Choice(FORMATS), default="table", show_default=True, help="Format."
)
@click.option("--json", "as_json", is_flag=True, help=JSON_HELP)
@click.version_option(__version__, message="meshctl %(version)s")
@click.pass_context
def cli(ctx: click.Context, socket: str, output: Format, as_json: bool) -> None:
    """Networks for containers and processes across hosts, without a central store.

    Exit status: 0 done, 1 refused or failed, 2 wrong usage, 3 daemon not reachable. Errors are lines "error: ..." and
    "hint: ..." on standard error.
    """
    if not socket:
        raise WrongUsage("--socket: must not be empty", "meshctl --help")
    ctx.obj = Invocation(socket, "json" if as_json else output)


def main() -> None:
    """Run meshctl on sys.argv and exit."""
    gc.set_threshold(GC_THRESHOLD)
    cli.main(prog_name="meshctl")


if __name__ == "__main__":
    main()
