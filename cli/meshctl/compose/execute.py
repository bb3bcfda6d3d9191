"""``meshctl compose exec``."""

import os
import re
import shlex
import signal
import subprocess
import tempfile
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import click

from meshctl.compose.files.selection import Selection, project_options
from meshctl.compose.model import placement, survey
from meshctl.compose.model.placement import Placement, format_names, require_known_names
from meshctl.compose.model.survey import Survey
from meshctl.compose.remote import hosts, ssh
from meshctl.compose.remote.connection import ATTACHED, Connection
from meshctl.compose.remote.session import Session, operation
from meshctl.errors import Failed, WrongUsage
from meshctl.group import repeatable_option
from meshctl.lab import compose as lab
from meshctl.listing import Record
from meshctl.params import WORD

# This sudo asks for a password on the terminal, never on standard input.
AS_ROOT = ("sh", "-c", '[ "$(id -u)" = 0 ] && exec "$@"; exec sudo "$@"', "sh")
ANY_FOLDER = Path("/opt")  # for a lab: no folder needs to be the host's own
ENV_FILE_LINE = re.compile(rb"[^\n]{,65000}")  # Docker's --env-file has no quoting, and a limit of 64 KiB
# The names that a shell can export, except those that may affect the docker client.
EXPORTABLE = re.compile(
    r"(?a)(?!(LD|GLIBC|DOCKER|OTEL|XDG|SSL_CERT)_|(GO[A-Z]+|PATH|HOME|.*_(?i:proxy))$)[A-Za-z_]\w*"
)


class Replica(NamedTuple):
    """The user's choice of a container."""

    service: str
    host: str | None
    number: int | None


@click.command("exec", context_settings={"allow_interspersed_args": False})
@project_options
@click.argument("service", type=WORD)
@click.argument("command", metavar="COMMAND [ARG]...", nargs=-1, required=True)
@click.option("--host", type=WORD, metavar="HOST", help="Use a container on this host.")
@click.option("--index", type=click.IntRange(1), metavar="N", help="Use the container whose name ends in -N.")
@click.option("-i", "--interactive", is_flag=True, help="Pass on standard input. This is the default.")
@click.option("-t", "--tty", is_flag=True, help="Allocate a terminal if you are in one. This is the default.")
@click.option("-T", "--no-tty", is_flag=True, help="Do not allocate a terminal.")
@click.option("-u", "--user", metavar="USER", help="Run the command as this user.")
@click.option("-w", "--workdir", metavar="PATH", help="Run the command in this folder.")
@repeatable_option("-e", "--env", metavar="NAME[=VALUE]", text="Set a variable, by default to your value.")
@click.pass_context
def execute(ctx: click.Context, /, service: str, command: tuple[str, ...], **flags: Any) -> None:
    """Run a command in a service's container, on any host.

    This uses the container on the host that has the service's data. Among replicas, it prefers the one on
    this host. It reaches other hosts over ssh, like `up --all`, and exits with the command's exit status.

    Options after SERVICE belong to the command. With --project-name, the project's files are not needed.
    """
    if ctx.obj.output != "table":
        raise WrongUsage("exec has no output formats", "put the command's own options after SERVICE")
    if flags["env"]:
        _replace_command_line("meshctl", "compose", "exec", service, *command)
    env_file, script = encode_variables(flags["env"])
    replica = Replica(service, flags["host"], flags["index"])
    tty = os.isatty(0) and os.isatty(1) and not flags["no_tty"]
    docker = ["docker", "exec", "-it" if tty else "-i"]
    docker += (f"--{name}={flags[name]}" for name in ("user", "workdir") if flags[name])
    with hosts.start(ctx.obj.socket) as group:
        member, destination, container_id = group.origin.call(
            find_container, Selection.of(ctx), os.getcwd(), hosts.user_environment(), replica
        )
        host = member["name"]
        if flags["env"]:
            if host != group.origin.name:
                group.connect_members([member], {host: destination}, ANY_FOLDER, optional=False)
            script_path = group.connections[host].call(offer_in_pipe, script)
            env_path = group.connections[host].call(offer_in_pipe, env_file)
            docker = ["sh", script_path, *docker, f"--env-file={env_path}"]
        else:
            group.disconnect()
        docker += [container_id, *command]  # unlike its name, the id cannot match on a wrong machine
        if host == group.origin.name:
            argv = [*AS_ROOT, *docker]
        elif lab_host := lab.find_host(destination, ANY_FOLDER):
            argv = lab_host.argv(*docker)
        elif tty:
            argv = ssh.login_command(destination, host, member["address"], [*AS_ROOT, *docker], tty=True)
        else:
            attached = ["sh", "-c", ATTACHED, "sh", *docker]
            argv = ssh.remote_command(destination, host, member["address"], attached)
            hint = f"check that this works: ssh -t {shlex.quote(destination)} sudo docker ps"
            ctx.exit(Connection(host, argv, group.origin.terminal, hint).attach())
        if flags["env"]:  # the worker and its pipes last only as long as this process
            ctx.exit(_run(argv))
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it
    os.execvp(argv[0], argv)  # noqa: S606


def _replace_command_line(*words: str) -> None:
    """Overwrite this process's arguments in the process list."""
    start, end = map(int, Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45:47])
    with open("/proc/self/mem", "r+b", buffering=0) as memory:
        memory.seek(start)
        memory.write(os.fsencode("\0".join(words))[: end - start - 1].ljust(end - start, b"\0"))


def _run(argv: list[str]) -> int:
    child = subprocess.Popen(argv)
    try:
        status = child.wait()
    finally:
        child.terminate()  # unlike SIGKILL, this lets ssh restore the terminal
    return status if status >= 0 else 128 - status


def encode_variables(options: Iterable[str]) -> tuple[bytes, bytes]:
    """Return a file for Docker's --env-file, and a script that runs its arguments. Raises WrongUsage.

    The script exports the values that the file cannot hold, and the file then has only their names.
    """
    given = (each.partition("=") for each in options if "=" in each or each in os.environ)
    variables = {name: value if equals else os.environ[name] for name, equals, value in given}
    env_file = script = b""
    for name, value in variables.items():
        line = os.fsencode(f"{name}={value}")
        if not re.fullmatch(r"[^\s#\ufeff]\S*", name):
            raise WrongUsage(f"--env: {name!r} is not a valid name", "write NAME or NAME=VALUE")
        if line.decode(errors="replace").encode() != line:
            raise WrongUsage(f"--env: {name} is not UTF-8, which Docker requires", "encode it with base64")
        if not ENV_FILE_LINE.fullmatch(line):
            if not EXPORTABLE.fullmatch(name):
                raise WrongUsage(f"--env: {name} must be one line of under 65 kB", "use another name")
            script += os.fsencode(f"export {name}={shlex.quote(value)}\n")
            line = name.encode()
        env_file += line + b"\r\n"  # Docker removes one \r, which must not be the value's
    return env_file, script + b'exec "$@"\n'


@operation
def offer_in_pipe(session: Session, content: bytes) -> str:
    """Return the path of a named pipe, from which root can read ``content`` once while this worker runs."""
    folder = session.cleanup.enter_context(tempfile.TemporaryDirectory(prefix="meshd-exec-", dir="/run"))
    pipe = Path(folder, "pipe")
    os.mkfifo(pipe, 0o600)
    threading.Thread(target=pipe.write_bytes, args=(content,), daemon=True).start()
    return str(pipe)


@operation
def find_container(
    session: Session, selection: Selection, folder: str, exported: dict[str, str], replica: Replica
) -> tuple[Record, str, str]:
    """Return the member that has a container, its ssh destination, and the container's id."""
    if project := selection.name:
        path = Path(folder, selection.files[0]).parent if selection.files else Path(folder)
        path /= placement.FILE
        placed = placement.read(path, session.me) if path.exists() else Placement("")
    else:
        source = hosts.read_project(session, selection, folder, exported)
        require_known_names("the command", "service", [replica.service], source.project.services)
        project = source.project.name
        placed = source.placement
    now = survey.query_hosts(session.client, project)
    host, container = choose_container(now, placed, session.me, replica)
    members = [each for each in session.client.get("members") if each["name"] == host and not each["gone"]]
    member = max(members, key=lambda each: each["state"] == "alive")  # a replaced machine may still be listed
    return member, placed.ssh.get(host, host), container["id"]


def choose_container(now: Survey, placed: Placement, me: str, replica: Replica) -> tuple[str, Record]:
    """Return a running container, after its host. Raises Failed."""
    service = replica.service
    require_known_names("--host", "host", filter(None, [replica.host]), now.hosts)
    candidates = {replica.host} if replica.host else _hosts_of_service(now, placed, service)
    suffix = f"-{replica.number}" if replica.number else ""
    states = []
    for host in sorted(candidates, key=lambda host: (host != me, host)):
        for each in now.containers(host, service):
            if each["state"] == "running" and each["name"].endswith(suffix):
                return host, each
            states.append(f"{each['name']} on {host}: {survey.describe_container_state(each)}")
    for host in sorted(candidates & now.silent().keys()):
        raise Failed(f"{now.silent()[host]}; nothing was run", f"see meshctl status on {host}")
    if not states and (known := {each["service"] for host in now.hosts for each in now.containers(host)}):
        require_known_names("the command", "service", {service} - {*now.data, *placed.services}, known)
    number = f" number {replica.number}" if replica.number else ""
    raise Failed(
        f"{service} has no running container{number} on {format_names(candidates)}; nothing was run",
        "\n".join([*states, "see meshctl compose ps; --host chooses another host"]),
    )


def _hosts_of_service(now: Survey, placed: Placement, service: str) -> set[str]:
    """Return the hosts to choose from. Others may have a second copy, or another project of this name."""
    if service in now.data:
        return {now.data[service]["host"]}
    attached = {
        host: {each["service"] for each in now.containers(host) if each["meshd"]}.union(
            answer["last_services"]
        )
        for host, answer in now.hosts.items()
    }
    return (
        {host for host in attached if service in attached[host]}
        or now.hosts.keys() & placed.hosts(service)
        or {host for host in attached if attached[host]}
        or {*now.hosts}
    )
