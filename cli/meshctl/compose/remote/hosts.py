"""Connects to a project's hosts, and makes sure that each is the member that it should be.

The command itself may run as a user who can reach neither Docker nor the daemon. So its own host, the origin,
has a worker too, which reads the project.
"""

import contextlib
import os
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from meshctl.compose.files import history, inputs, override
from meshctl.compose.files.selection import Selection
from meshctl.compose.local import interrupts
from meshctl.compose.model import balance, networks, placement, survey
from meshctl.compose.model.placement import Placement, format_names, require_known_names
from meshctl.compose.model.project import Compose, Project
from meshctl.compose.model.survey import Survey
from meshctl.compose.remote import ssh
from meshctl.compose.remote.connection import Connection, Terminal, on_each
from meshctl.compose.remote.session import Session, operation
from meshctl.errors import CommandError, Failed
from meshctl.lab import compose as lab
from meshctl.listing import Record
from meshctl.report import warn

# The keys of a service that say where it may run, and what its containers occupy.
STRUCTURE = {
    *("image", "container_name", "depends_on", "deploy", "scale", "profiles", "restart", "ports", "expose"),
    *("networks", "network_mode", "mac_address", "ipc", "pid", "volumes", "volumes_from", "tmpfs"),
}


class Source(NamedTuple):
    """A project as the origin has read it."""

    command: Compose
    options: Record  # those that later commands remember
    project: Project
    placement: Placement
    variables: dict[str, str | None]  # those that the project takes from the user's environment

    def without_secrets(self) -> "Source":
        """Return only what a host needs to remove its containers. Any other setting may have a password."""
        services = {}
        for name, config in self.project.services.items():
            labels = {key: value for key, value in config.get("labels", {}).items() if key == balance.LABEL}
            services[name] = {key: config[key] for key in config.keys() & STRUCTURE} | {"labels": labels}
        project = self.project._replace(services=services, configs={}, secrets={})
        return self._replace(project=project, variables={})


class Group:
    """The connections to a project's hosts."""

    origin: Connection
    source: Source
    selection: Selection  # the options that the user has typed

    def __init__(self, api_socket: str) -> None:
        self.connections: dict[str, Connection] = {}  # by host, including the origin
        self._api_socket = api_socket
        self._terminal = Terminal()
        self._started: list[Connection] = []

    @property
    def project(self) -> Project:
        """The project."""
        return self.source.project

    @property
    def placement(self) -> Placement:
        """The project's placement."""
        return self.source.placement

    def connect_origin(self) -> None:
        """Start this host's worker. Raises Failed."""
        command = ssh.local_command(self._api_socket)
        self.origin = self._log_in("this host", command, "check that this works: sudo meshctl status")
        self.origin.wait_for_worker()
        self.origin.name, _ = self.origin.call(identify)
        self.connections[self.origin.name] = self.origin

    def connect_project(self, selection: Selection, *, optional: bool = False) -> None:
        """Read the project in the user's folder, and start the other hosts' workers. Raises Failed."""
        self.selection = selection
        self.source = self.origin.call(read_project, selection, os.getcwd(), user_environment())
        self.connect_others(optional=optional)

    def connect_others(self, *, optional: bool) -> None:
        """Start the other hosts' workers. Raises Failed, or with ``optional`` warns of missing hosts."""
        needed, former = self.origin.call(find_other_hosts)
        self.connect_members(needed, self.placement.ssh, self.project.folder, optional=optional)
        self.connect_members(former, self.placement.ssh, self.project.folder, optional=True)
        blank = self.source.without_secrets()
        on_each(
            self.connections.values(),
            lambda each: each.call(set_project, blank if self.is_leaving(each.name) else self.source),
        )

    def is_leaving(self, host: str) -> bool:
        """Return whether a connected host is no longer one of the project's, and so gets no secrets."""
        return host != self.origin.name and host not in self.placement.all_hosts()

    def connect_members(
        self, members: list[Record], destinations: Mapping[str, str], folder: Path, *, optional: bool
    ) -> None:
        """Start some members' workers. Raises Failed, or with ``optional`` warns of missing hosts."""
        started = []
        for member in members:  # in turn, because ssh may ask the user
            name = member["name"]
            destination = destinations.get(name, name)
            user = f" as {ssh.sudo_user()}" if ssh.sudo_user() else ""
            hint = (
                f"check that this works{user}: ssh -t {shlex.quote(destination)} sudo meshctl status\n"
                f'for another destination, write {name} = "USER@ADDRESS" under [ssh] in the placement\n'
                f"to go on without {name} while it is down, remove it from the placement; "
                "a rollback also needs --keep-placement"
            )
            with _warning_of_failure(optional):
                if lab_host := lab.find_host(destination, folder):
                    command = lab_host.argv(*ssh.local_command(str(lab_host.socket)))
                else:
                    command = ssh.remote_command(destination, name, member["address"])
                started.append((self._log_in(name, command, hint), member["id"]))
        for connection, member_id in started:
            with _warning_of_failure(optional):
                connection.wait_for_worker()
                _check_identity(connection, member_id)
                self.connections[connection.name] = connection
        self.connections = dict(sorted(self.connections.items()))

    def disconnect(self) -> None:
        """Stop all workers, and wait until they have reached a safe point."""
        started = self._started
        self._started = []
        for each in started:
            each.stop()
        for each in started:
            each.wait_until_stopped()

    def _log_in(self, name: str, command: list[str], hint: str) -> Connection:
        connection = Connection(name, command, self._terminal, hint)
        self._started.append(connection)
        connection.wait_for_login()
        return connection


@contextlib.contextmanager
def connect(api_socket: str, selection: Selection, *, optional: bool = False) -> Iterator[Group]:
    """Connect to the project's hosts. With ``optional``, skip unreachable ones. Raises Failed."""
    with start(api_socket) as group:
        group.connect_project(selection, optional=optional)
        yield group


@contextlib.contextmanager
def start(api_socket: str) -> Iterator[Group]:
    """Start only the origin's worker. Raises Failed."""
    interrupts.treat_signals_as_ctrl_c()
    group = Group(api_socket)
    try:
        group.connect_origin()
        yield group
    finally:
        group.disconnect()


def user_environment() -> dict[str, str]:
    """Return this process's variables, which sudo may keep from the origin's worker."""
    return {name: os.fsencode(value).decode(errors="replace") for name, value in os.environ.items()}


@contextlib.contextmanager
def _warning_of_failure(is_optional: bool) -> Iterator[None]:
    try:
        yield
    except CommandError as error:
        if not is_optional:
            raise
        warn(error.what)


def _check_identity(connection: Connection, member_id: str) -> None:
    name, found_id = connection.call(identify)
    if found_id != member_id:
        other = "another machine of that name" if name == connection.name else name
        raise Failed(
            f"the ssh destination of {connection.name} leads to {other}",
            "correct it under [ssh] in the placement, or in your ssh configuration",
            unchanged=True,
        )


@operation
def identify(session: Session) -> tuple[str, str]:
    """Return this host's name and id."""
    return session.me, session.id


@operation
def read_project(session: Session, selection: Selection, folder: str, exported: dict[str, str]) -> Source:
    """Read the project as Compose would in the user's folder and environment."""
    _enter(folder, exported)
    command, options = selection.locate()
    variables = inputs.find_variables(command, exported)
    placed = placement.read(command.folder / placement.FILE, session.me)
    _set_variables(variables)
    source = Source(command, options, networks.read_project(command), placed, variables)
    set_project(session, source)
    return source


@operation
def find_project(
    _session: Session, selection: Selection, folder: str, exported: dict[str, str]
) -> tuple[str, Path]:
    """Return the project's name and folder, even if its files are missing or broken."""
    _enter(folder, exported)
    return selection.project_name(), override.project_folder(selection.files)


def _enter(folder: str, exported: dict[str, str]) -> None:
    os.chdir(folder)
    os.environ.update({key: exported[key] for key in exported if key == "PWD" or key.startswith("COMPOSE_")})


@operation
def set_project(session: Session, source: Source) -> None:
    """Use the origin's project and variables from now on."""
    session.command = source.command
    session.project = source.project
    session.placement = source.placement
    _set_variables(source.variables)


def _set_variables(variables: dict[str, str | None]) -> None:
    os.environ.setdefault("DOCKER_CONFIG", os.path.expanduser("~/.docker"))  # HOME may be among them
    for name in [each for each in os.environ if each.startswith("COMPOSE_")]:
        del os.environ[name]
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


@operation
def survey_hosts(session: Session, project: str) -> Survey:
    """Ask all members' daemons for a project's containers."""
    return survey.query_hosts(session.client, project)


@operation
def find_other_hosts(session: Session) -> tuple[list[Record], list[Record]]:
    """Return the other members that are placed or have containers, and those that were placed last time."""
    now = survey.query_hosts(session.client, session.project.name)
    placed = session.placement.all_hosts()
    if (
        placed - now.hosts.keys()
    ):  # a setting below [services] looks like a service, and its value like a host
        require_known_names("the placement", "service", session.placement.services, session.project.services)
    require_known_names("the placement", "host", [*placed, *session.placement.ssh], now.hosts)
    for host, why in now.silent().items():
        if host not in placed and (services := now.hosts[host]["last_services"]):
            warn(f"{why}; it may still run {format_names(services)}, so repeat the command when it is back")
    names = placed.union(filter(now.containers, now.hosts)) - {session.me}
    # After `down`, a host that is no longer placed may still have edits.
    former = {host for each in history.read(session.project.name)[-1:] for host in each.hosts}
    former &= now.hosts.keys() - now.silent().keys() - names - {session.me}
    return find_members(session, sorted(names)), find_members(session, sorted(former))


@operation
def find_members(session: Session, names: list[str]) -> list[Record]:
    """Return the members with these names."""
    # A replaced machine may still be listed under its successor's name.
    members = sorted(session.client.get("members"), key=lambda each: each["state"] == "alive")
    by_name = {each["name"]: each for each in members if not each["gone"]}
    require_known_names("the command", "host", names, by_name)
    return [by_name[name] for name in names]
