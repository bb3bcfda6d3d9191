"""``meshctl lab``: a test cluster of real daemons in namespaces on this machine."""

import os
import shlex
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from meshctl.errors import Failed, WrongUsage
from meshctl.group import SuggestingGroup
from meshctl.lab import docker, wireguard
from meshctl.lab.cluster import DEFAULT_DIR, HOST_VARIABLE, HOSTS_MAX, Lab
from meshctl.lab.homes import SITES
from meshctl.lab.host import Host
from meshctl.namespaces.process import signals_raised
from meshctl.output import Invocation
from meshctl.params import DirectoryPathType
from meshctl.progress import progress
from meshctl.report import note
from meshctl.table import table

DIRECTORY = DirectoryPathType(file_okay=False, resolve_path=True, path_type=Path)
directory_option = click.option(
    "--dir",
    "directory",
    type=DIRECTORY,
    default=DEFAULT_DIR,
    show_default=True,
    help="Directory for the lab's files.",
)


@click.group(cls=SuggestingGroup)
def lab() -> None:
    """Run a lab: a test cluster on this machine.

    Each host of a lab is a set of namespaces that runs a real daemon.
    """


@lab.command()
@click.option(
    "--hosts",
    type=click.IntRange(1, HOSTS_MAX),
    metavar="N",
    default=3,
    show_default=True,
    help="Number of hosts.",
)
@click.option(
    "--layout",
    type=click.Choice(["lan", "sites"]),
    default="lan",
    show_default=True,
    help="With sites, host1 is a server, host2 and host3 share a NAT router, and host4 has its own.",
)
@click.option(
    "--bare",
    is_flag=True,
    help="Do not form a cluster, so that you can run `meshctl init` and `join` yourself.",
)
@click.option(
    "--docker", "with_docker", is_flag=True, help="Run a Docker engine on each host, with a busybox image."
)
@directory_option
@click.pass_obj
def up(
    invocation: Invocation, hosts: int, layout: str, bare: bool, with_docker: bool, directory: Path
) -> None:
    """Start a lab: a cluster of hosts on a virtual LAN or behind NAT.

    Each host sees this machine's /etc, /opt, /usr and /var, but its changes to them are private. If the lab
    is already up, any stopped daemons are started.
    """
    homes = SITES if layout == "sites" else ()
    if homes:
        count = 1 + sum(len(home.hosts) for home in homes)
        if (
            hosts != count
            and click.get_current_context().get_parameter_source("hosts") != ParameterSource.DEFAULT
        ):
            raise WrongUsage(
                f"--layout sites has {count} hosts, not {hosts}; nothing was created", "leave out --hosts"
            )
        hosts = count
    if with_docker:
        docker.check()
    there = Lab.load(directory) if (directory / "lab.json").exists() else None
    if there is not None and (len(there.hosts), there.homes) == (hosts, homes):
        note(f"a lab is already up in {directory}")
        for host in there.hosts:
            if not host.alive and (host.dir / "etc" / "meshd.toml").exists():
                with progress(f"starting meshd on {host.name}"):
                    host.start()
                    wireguard.provide(host)
    else:
        # Turn signals into exceptions, so that Lab.up cleans up if it is interrupted.
        with signals_raised(), progress(f"bringing up {hosts} hosts"):
            Lab.up(hosts, directory, bare=bare, homes=homes)
    if with_docker:
        with progress("starting Docker"):
            docker.start(Lab.load(directory).hosts)
    where = "" if directory == DEFAULT_DIR else f"--dir {shlex.quote(str(directory))} "
    command = (
        "init; then run the meshctl join command that it prints on the other hosts" if bare else "status"
    )
    _print_hosts(invocation, directory, f"next: meshctl lab exec {where}host1 -- meshctl {command}")


@lab.command()
@directory_option
@click.pass_obj
def status(invocation: Invocation, directory: Path) -> None:
    """List the lab's hosts."""
    _print_hosts(invocation, directory)


@lab.command("exec", context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@directory_option
@click.argument("host")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def execute(directory: Path, host: str, command: tuple[str, ...]) -> None:
    """Run COMMAND on a lab host.

    MESHD_SOCKET is set to the socket of HOST's daemon. The exit status is that of COMMAND.
    """
    chosen = Lab.load(directory).host(host)
    # With ignore_unknown_options, click passes the "--" separator through.
    words = command[1:] if command[0] == "--" else command
    if not words:
        raise WrongUsage("missing command: nothing follows --", "meshctl lab exec HOST -- COMMAND...")
    argv = chosen.typed(*words)
    environment = {**chosen.environment(), HOST_VARIABLE: str(chosen.dir)}
    os.execvpe(argv[0], argv, environment)  # noqa: S606  # the command takes over this process


@lab.command()
@directory_option
@click.argument("host")
@click.pass_obj
def kill(invocation: Invocation, directory: Path, host: str) -> None:
    """Kill HOST's daemon with SIGKILL."""
    chosen = Lab.load(directory).host(host)
    if not chosen.alive:
        raise Failed(f"meshd is not running on {host}", f"meshctl lab start {shlex.quote(host)}")
    chosen.kill()
    invocation.emit(_host_row(chosen), list)


@lab.command()
@directory_option
@click.argument("host")
@click.pass_obj
def start(invocation: Invocation, directory: Path, host: str) -> None:
    """Start HOST's daemon and wait until it is ready."""
    chosen = Lab.load(directory).host(host)
    with progress(f"starting meshd on {host}"):
        chosen.start()
        wireguard.provide(chosen)
    invocation.emit(_host_row(chosen), list)


@lab.command()
@directory_option
@click.pass_obj
def down(invocation: Invocation, directory: Path) -> None:
    """Stop the daemons and remove everything that the lab created.

    It is not an error if no lab is up.
    """
    there = (directory / "lab.json").exists()
    if there:
        with progress("taking the lab down"):
            Lab.load(directory).down()
    invocation.emit({"removed": there}, list)


def _host_row(host: Host) -> dict[str, Any]:
    return {
        "host": host.name,
        "ns": host.ns,
        "address": host.address,
        "pid": host.pid,
        "alive": host.alive,
        "socket": str(host.socket),
    }


def _print_hosts(invocation: Invocation, directory: Path, *more: str) -> None:
    rows = [_host_row(host) for host in Lab.load(directory).hosts]
    shown = ("host", "ns", "address", "pid", "alive")
    cells = [[row[column] for column in shown] for row in rows]
    invocation.emit(rows, lambda: [*table([column.upper() for column in shown], cells), *more])
