"""``meshctl run``: runs a command in a new namespace that is attached to a network.

The endpoint is removed even if the command fails or is killed. meshctl itself writes nothing to stdout.
"""

import contextlib
import threading
from functools import partial
from typing import Any

import click
from click.core import ParameterSource

from meshctl.client import Client
from meshctl.commands.attach import DEFAULT_NETWORK, attach_namespace, endpoint_options, remove_endpoint
from meshctl.commands.endpoint import wait_until_idle
from meshctl.errors import CommandError, WrongUsage
from meshctl.namespaces import resolver
from meshctl.namespaces.interface import loopback_up
from meshctl.namespaces.netns import open_namespace
from meshctl.namespaces.process import Child, NotExecuted, signals_held, signals_raised
from meshctl.params import NETWORK
from meshctl.report import print_error, report

COMMAND_LINE = "meshctl.commands.run:argv"
# How long meshctl delays a stop signal so that a service backend can finish its connections. This must be
# well below the 10 s after which process supervisors send SIGKILL.
DRAIN_S = 3.0
DRAIN_LIMIT_S = DRAIN_S + 1.0  # a stop signal is forwarded after this long, even if the daemon hangs
WITHOUT_ENDPOINT = {
    "none": "on network none a process has only a loopback interface and cannot be reached",
    "host": (
        "on network host a process uses this host's interfaces, addresses and ports directly, "
        "so there is no endpoint to publish or name"
    ),
}


class PassthroughCommand(click.Command):
    """A click command that ends with another program's command line, whose options click must not parse."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Set COMMAND and its arguments aside and parse the rest. Raises WrongUsage if COMMAND is missing."""
        dashes = args.index("--") if "--" in args else len(args)
        own = args[:dashes]
        argv = args[dashes + 1 :]
        if not ctx.resilient_parsing:
            begin = self._command_in(ctx, own)
            if begin < len(own):
                own = args[:begin]
                argv = args[begin:]
            elif not argv and not set(own) & set(ctx.help_option_names):
                raise WrongUsage("missing command", "meshctl run NETWORK [OPTIONS] COMMAND...")
        ctx.meta[COMMAND_LINE] = argv
        return super().parse_args(ctx, own)

    def _command_in(self, ctx: click.Context, own: list[str]) -> int:
        """Return the index of COMMAND, which is the second positional argument."""
        parser = self.make_parser(ctx)
        parser.allow_interspersed_args = False  # stop parsing at the first positional argument, NETWORK
        _, rest, _ = parser.parse_args([*own])
        # Parse the options after NETWORK. The dummy "end" stands in for COMMAND in case that is missing.
        _, after, _ = parser.parse_args([*rest, "end"])
        return len(own) - len(after)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        """Show COMMAND in the usage line."""
        return [*super().collect_usage_pieces(ctx), "[--] COMMAND..."]


@click.command(cls=PassthroughCommand)
@click.argument("network", type=NETWORK, default=DEFAULT_NETWORK)
@endpoint_options
@click.pass_context
def run(ctx: click.Context, /, network: str, **wanted: Any) -> None:
    """Run COMMAND in a new network namespace attached to NETWORK (default: bridge).

    The namespace is unnamed. It and its endpoint are removed when COMMAND exits, and meshctl exits with
    COMMAND's status. If you omit NETWORK, put -- before COMMAND.

    Only the network is isolated: COMMAND runs as root in the current directory, and can read and change this
    host's files.

    If the endpoint is a backend of a service, SIGTERM and SIGINT first drain it. They are passed on to
    COMMAND when its connections have ended, or after three seconds.

    On the network "none", the namespace has only a loopback interface. On "host", COMMAND runs in this host's
    own namespace.
    """
    if network in WITHOUT_ENDPOINT:
        _refuse_endpoint_options(ctx, network, wanted)
    ctx.exit(run_on_network(ctx.obj.client, network, wanted, ctx.meta[COMMAND_LINE]))


def run_on_network(client: Client, network: str, wanted: dict[str, Any], argv: list[str]) -> int:
    """Run the command on the network and return its exit status.

    The status is 128 + N if signal N killed the command, and 126 or 127 if it could not be run.
    """
    endpoint = ""
    resolv_conf = None
    with contextlib.ExitStack() as held:
        with signals_raised():
            child = Child(argv, fresh=network != "host")
            try:
                if network == "none":
                    with open_namespace(child.namespace) as namespace:
                        namespace.run(loopback_up)
                elif network != "host":
                    if resolver.search_domains():
                        wanted = {**wanted, "cluster_search": True}
                    with open_namespace(child.namespace) as namespace:
                        made = attach_namespace(client, namespace, network, wanted)
                    endpoint = made["id"]
                    resolv_conf = resolver.container_resolv_conf(made["plumb"].get("name_server", ""))
                held.enter_context(signals_held())
            except BaseException:
                child.abandon()
                _detach(client, endpoint)
                raise
        try:
            return child.run(resolv_conf, partial(_drain, client, endpoint) if endpoint else None)
        except NotExecuted as error:
            return report(error)
        finally:
            _detach(client, endpoint)


def _refuse_endpoint_options(ctx: click.Context, network: str, wanted: dict[str, Any]) -> None:
    """Raise WrongUsage if an endpoint option was given for ``none`` or ``host``, which have no endpoints."""
    for name in wanted:
        if ctx.get_parameter_source(name) not in (None, ParameterSource.DEFAULT):
            flag = next(p.opts[-1] for p in ctx.command.params if p.name == name)
            raise WrongUsage(f"{flag} cannot be used: {WITHOUT_ENDPOINT[network]}", f"omit {flag}")


def _drain(client: Client, endpoint: str) -> None:
    """Drain the endpoint if it is a backend, and wait briefly for its connections to end."""

    def drain() -> None:
        with contextlib.suppress(CommandError):  # the stop signal must be forwarded even if this fails
            if client.get("endpoints", "services", endpoint):
                client.post("endpoints", "drain", endpoint)
                wait_until_idle(client, endpoint, DRAIN_S)

    thread = threading.Thread(target=drain, daemon=True)
    thread.start()
    thread.join(DRAIN_LIMIT_S)


def _detach(client: Client, endpoint: str) -> None:
    """Remove the endpoint, if there is one.

    A failure is printed but does not change the exit status, because the daemon removes the endpoints of a
    deleted namespace by itself.
    """
    try:
        if endpoint:
            remove_endpoint(client, endpoint)
    except CommandError as error:
        print_error(f"endpoint {endpoint} was not detached: {error.what}", error.hint)
