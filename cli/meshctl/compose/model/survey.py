"""The containers and volumes that the hosts have of a project."""

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from meshctl.client import Client
from meshctl.listing import Record

LIVE = ("running", "restarting", "paused")  # the states of a container that may write to its volumes
UNREACHABLE = "it is unreachable"  # the daemon's reason why a host that is down cannot be asked


class RevisionSummary(msgspec.Struct, frozen=True):
    """The part of a host's last revision that its daemon reports."""

    number: int
    id: str
    origin: str  # the host from which it was deployed
    time_ms: int
    complete: bool


class Survey(NamedTuple):
    """The hosts' answers to GET /v1/compose/PROJECT, by host name."""

    hosts: dict[str, Record]
    data: dict[str, Record]  # the cluster's records of where the data is, by service

    def containers(self, host: str, service: str | None = None) -> list[Record]:
        """Return a host's containers of one service, or of all."""
        found = self.hosts.get(host, {}).get("containers", ())
        return [each for each in found if service in (None, each["service"])]

    def started(self, host: str, service: str | None = None) -> list[Record]:
        """Return those of a host's containers that have ever run, and so may have written data."""
        return [each for each in self.containers(host, service) if each["state"] != "created"]

    def live_mounts(self, host: str, service: str) -> list[Record]:
        """Return the mounts that a service may be writing to on a host."""
        return [
            one for each in self.containers(host, service) if each["state"] in LIVE for one in each["mounts"]
        ]

    def running(self, host: str) -> set[str]:
        """Return the services that run on a host."""
        return {each["service"] for each in self.containers(host) if each["state"] in LIVE}

    def revisions(self) -> dict[str, RevisionSummary]:
        """Return the revision of each host that reports one."""
        return {
            host: msgspec.convert(answer["revision"], RevisionSummary)
            for host, answer in self.hosts.items()
            if answer.get("revision")
        }

    def silent(self) -> dict[str, str]:
        """Return a sentence about each host that could not be asked."""
        errors = {host: answer["error"] for host, answer in self.hosts.items()}
        return {host: f"{host} cannot be asked: {error}" for host, error in errors.items() if error}


def query_hosts(
    client: Client,
    project: str,
    *,
    folders: Iterable[str] = (),
    compare: bool = False,
    **lists: Iterable[str],
) -> Survey:
    """Ask for a project's containers. ``lists`` may name hosts to ask, and volumes or networks to find.

    With ``compare``, the containers have their ``variants``.
    """
    query = {key: ",".join(names) or None for key, names in lists.items()}
    query["compare"] = "1" if compare else None
    found = client.for_all_hosts().get("compose", project, folders="\n".join(folders) or None, **query)
    for each in found["data"]:
        if each["gone"]:  # another machine may have taken the name
            each["host"] += " (removed)"
    return Survey(
        {each["host"]: each for each in found["hosts"]}, {each["service"]: each for each in found["data"]}
    )


def describe_container_state(container: Record) -> str:
    """Describe a container's state, as in "healthy" or "exited (1)"."""
    if container["state"] == "exited":
        return f"exited ({container['exit_code']})"
    return str((container["state"] == "running" and container["health"]) or container["state"])
