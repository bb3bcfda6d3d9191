"""The root command, and the table that maps each subcommand to its module.

Only click and this table are imported until the subcommand is known. Start-up time matters because people and
health checks run `meshctl members` often, and importing click already takes half of that command's time.
"""

import gc

import click

from meshctl import __version__
from meshctl.errors import WrongUsage
from meshctl.group import JSON_HELP, LazyGroup
from meshctl.output import FORMATS, Format, Invocation

DEFAULT_SOCKET = "/run/meshd/api.sock"
# Python's garbage collector runs after this many allocations. The value is so high that listing 100,000
# endpoints triggers no collection.
GC_THRESHOLD = 1_000_000

SECTIONS: dict[str, dict[str, tuple[str, str]]] = {
    "Everyday commands": {
        "status": ("commands.status", "Show the health of this host and the cluster."),
        "members": ("commands.cluster", "List the cluster's hosts."),
        "network": ("commands.network", "Create, list, inspect, update and remove networks."),
        "endpoint": ("commands.endpoint", "List and inspect endpoints (containers' interfaces)."),
        "service": ("commands.service", "Create, list, inspect, update and remove load-balanced services."),
        "compose": ("compose.commands", "Run a Docker Compose project across hosts."),
        "flows": ("commands.flows", "List who talks to whom, and which calls fail."),
        "map": ("commands.map", "Show the cluster as a web page."),
        "trace": ("commands.trace", "Diagnose the path between two endpoints."),
    },
    "Connect containers and clients": {
        "run": ("commands.run", "Run a command in a new namespace attached to a network."),
        "attach": ("commands.attach", "Attach a network namespace, a virtual machine or this host."),
        "detach": ("commands.attach", "Detach a network namespace, a virtual machine or this host."),
        "docker": ("commands.docker", "Make the cluster's networks available to Docker."),
        "cni": ("commands.cni", "Install the CNI plugin for container runtimes."),
        "netavark": ("commands.netavark", "Install the netavark plugin for podman 5 and later."),
        "kubernetes": ("setup.kubernetes", "Enforce Kubernetes NetworkPolicy objects."),
        "libvirt": ("commands.libvirt", "Install libvirt's hook, or attach a guest for that hook."),
        "client": ("commands.client", "Let laptops and phones join a network with WireGuard."),
    },
    "Configure networks": {
        "policy": ("commands.policy", "Control which endpoints may talk to each other."),
        "dns": ("commands.dns", "Manage static DNS names and the host's DNS setup."),
        "bridge": ("commands.bridge", "Manage LAN bridges and their ports."),
        "apply": ("commands.apply", "Make networks, services, DNS names and policy match a file."),
        "export": ("commands.apply", "Print networks, services, DNS names and policy as a file."),
    },
    "Diagnose problems": {
        "doctor": ("commands.doctor", "Check hosts for problems and suggest fixes."),
        "ping": ("commands.trace", "Test the connection from this host to another."),
        "events": ("commands.events", "Show recent events, or follow new ones."),
        "top": ("commands.watch", "Show live traffic rates of this host's endpoints."),
        "capture": ("commands.watch", "Capture the packets of an endpoint or a network."),
        "diff": ("commands.cluster", "Compare the kernel's state with the desired state."),
        "metrics": ("commands.cluster", "Print the daemon's metrics in Prometheus format."),
        "report": ("commands.doctor", "Write a diagnostic archive for a bug report."),
    },
    "Set up a cluster": {
        "init": ("setup.join", "Create a cluster, with this host as its first member."),
        "token": ("commands.token", "Create, list and revoke join tokens."),
        "join": ("setup.join", "Join this host to a cluster."),
        "install": ("setup.install", "Install the systemd units for a meshd installed with pip."),
        "uninstall": ("setup.uninstall", "Remove the files that `meshctl install` wrote."),
    },
    "Maintain hosts": {
        "config": ("commands.cluster", "Show the daemon's current settings."),
        "reload": ("commands.lifecycle", "Reload the daemon's configuration file."),
        "drain": ("commands.lifecycle", "Stop accepting new endpoints on this host."),
        "undrain": ("commands.lifecycle", "Accept new endpoints on this host again."),
        "leave": ("commands.lifecycle", "Remove this host from the cluster."),
        "forget": ("commands.lifecycle", "Remove a host that is permanently off."),
        "expel": ("commands.key", "Remove an untrusted host and replace the ring key."),
        "key": ("commands.key", "Manage the ring key and the operator code."),
    },
    "Other commands": {
        "lab": ("lab.commands", "Run a test cluster on this machine."),
        "completion": ("commands.completion", "Print the completion script for a shell."),
        "version": ("commands.cluster", "Show the versions of meshctl and the daemon."),
        "help": ("commands.help", "Show help for a command."),
    },
}
"""Heading in ``--help`` -> command name -> (module that defines a function of that name, summary)."""
COMMANDS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}


@click.command(
    "meshctl", cls=LazyGroup, sections=SECTIONS, context_settings={"help_option_names": ["-h", "--help"]}
)
@click.option(
    "--socket",
    metavar="PATH",
    envvar="MESHD_SOCKET",
    show_envvar=True,
    default=DEFAULT_SOCKET,
    show_default=True,
    help="Path of the daemon's API socket.",
)
@click.option(
    "-o", "--output", type=click.Choice(FORMATS), default="table", show_default=True, help="Output format."
)
@click.option("--json", "as_json", is_flag=True, help=JSON_HELP)
@click.version_option(__version__, message="meshctl %(version)s")
@click.pass_context
def cli(ctx: click.Context, socket: str, output: Format, as_json: bool) -> None:
    """Manage meshd, which connects containers and processes across hosts without a central store.

    The exit status is 0 on success, 1 if the request was refused or failed, 2 for incorrect usage, and 3 if
    the daemon is unreachable. Errors are printed to standard error as "error: ..." and "hint: ..." lines.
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
