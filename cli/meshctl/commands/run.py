"""run: a command in a fresh namespace on a network. The endpoint is removed again whatever became of the command.

Standard output is the command's alone."""

import contextlib
from typing import Any

import click
from click.core import ParameterSource

from meshctl.client import Client
from meshctl.commands.attach import DEFAULT_NETWORK, attach_to, endpoint_options, remove_endpoint
from meshctl.errors import CommandError, Failed, WrongUsage
from meshctl.namespaces import resolver
from meshctl.namespaces.netns import opened
from meshctl.namespaces.plumb import loopback_up
from meshctl.namespaces.process import Child, signals_held, signals_raised
from meshctl.output import Invocation
from meshctl.params import NETWORK
from meshctl.report import say

COMMAND_LINE = "meshctl.commands.run:argv"
WITHOUT_ENDPOINT = {
    "none": "on network none a process has its loopback alone, nothing that others could reach",
    "host": "on network host a process has this host's own interfaces, addresses and ports: "
    "it listens on a port "
    "itself, and nothing stands between that could be published or named",
}


class RunCommand(click.Command):
    """A command that is followed by a command line of its own, which click would take options from."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Keep COMMAND and its arguments; parse what is before. Raises WrongUsage where there is no COMMAND."""
        dashes = args.index("--") if "--" in args else len(args)
        own, argv = args[:dashes], args[dashes + 1 :]
        if not ctx.resilient_parsing:
            begin = self._command_in(ctx, own)
            if begin < len(own):
                own, argv = args[:begin], args[begin:]
            elif not argv and not set(own) & set(ctx.help_option_names):
                raise WrongUsage("missing command", "meshctl run NETWORK [OPTIONS] COMMAND...")
        ctx.meta[COMMAND_LINE] = argv
        return super().parse_args(ctx, own)

    def _command_in(self, ctx: click.Context, own: list[str]) -> int:
        """Return where COMMAND begins: at the second word that is neither an option nor the value of one."""
        parser = self.make_parser(ctx)
        parser.allow_interspersed_args = False  # it stops after the first such word, NETWORK
        _, rest, _ = parser.parse_args([*own])
        _, after, _ = parser.parse_args([*rest, "end"])  # so that there is a word to stop at
        return len(own) - len(after)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        """Show COMMAND in the usage line."""
        return [*super().collect_usage_pieces(ctx), "[--] COMMAND..."]


@click.command(cls=RunCommand)
@click.argument("network", type=NETWORK, default=DEFAULT_NETWORK)
@endpoint_options
@click.pass_context
def run(ctx: click.Context, /, network: str, **wanted: Any) -> None:
    """Run COMMAND in a new network namespace attached to NETWORK (default: bridge).

    The namespace is unnamed. It and its endpoint are removed when COMMAND exits, and meshctl exits with
    COMMAND's status. If you omit NETWORK, put -- before COMMAND.

    On the network "none", the namespace has only a loopback interface. On "host", COMMAND runs in this host's
    own namespace.
    """
    if network in WITHOUT_ENDPOINT:
        _refuse_endpoint_options(ctx, network, wanted)
    invocation: Invocation = ctx.obj
    ctx.exit(execute(Client(invocation.socket), network, wanted, ctx.meta[COMMAND_LINE]))


def execute(client: Client, network: str, wanted: dict[str, Any], argv: list[str]) -> int:
    """Return the command's exit status: 128 + N where signal N killed it, 127 or 126 where it could not be run."""
    endpoint, resolv_conf = "", None
    with contextlib.ExitStack() as held:
        with signals_raised():
            child = Child(argv, fresh=network != "host")
            try:
                if network == "none":
                    with opened(child.namespace) as namespace:
                        loopback_up(namespace)
                elif network != "host":
                    if resolver.search_domains():
                        wanted = {**wanted, "cluster_search": True}
                    with opened(child.namespace) as namespace:
                        made = attach_to(client, namespace, network, wanted)
                    endpoint = made["id"]
                    resolv_conf = resolver.inside(made["plumb"].get("name_server", ""))
                held.enter_context(signals_held())
            except BaseException:
                child.abandon()
                _detach(client, endpoint)
                raise
        try:
            return child.run(resolv_conf)
        except Failed as error:
            say(error.what, error.hint)
            return error.status
        finally:
            _detach(client, endpoint)


def _refuse_endpoint_options(ctx: click.Context, network: str, wanted: dict[str, Any]) -> None:
    """Raise WrongUsage for an option of an endpoint on ``none`` or ``host``, where there is none."""
    for name in wanted:
        if ctx.get_parameter_source(name) not in (None, ParameterSource.DEFAULT):
            flag = next(p.opts[-1] for p in ctx.command.params if p.name == name)
            raise WrongUsage(f"{flag} cannot be met: {WITHOUT_ENDPOINT[network]}", f"leave {flag} out")


def _detach(client: Client, endpoint: str) -> None:
    """Remove the endpoint, if there is one. A failure is printed and does not replace the command's status, since the
    daemon removes what was in a namespace that ended."""
    try:
        if endpoint:
            remove_endpoint(client, endpoint)
    except CommandError as error:
        say(f"endpoint {endpoint} was not detached: {error.what}", error.hint)
