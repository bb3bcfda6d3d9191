"""The containers and volumes that the hosts have of a project."""

from collections.abc import Iterable
from typing import NamedTuple

from meshctl.client import Client
from meshctl.listing import Record

LIVE = ("running", "restarting", "paused")  # the states of a container that may write to its volumes


class Survey(NamedTuple):
    """The hosts' answers to GET /v1/compose/PROJECT, by host name."""

    hosts: dict[str, Record]

    def containers(self, host: str, service: str | None = None) -> list[Record]:
        """Return a host's containers of one service, or of all."""
        found = self.hosts.get(host, {}).get("containers", ())
        return [each for each in found if service in (None, each["service"])]

    def running(self, host: str) -> set[str]:
        """Return the services that run on a host."""
        return {each["service"] for each in self.containers(host) if each["state"] in LIVE}

    def silent(self) -> dict[str, str]:
        """Return a sentence about each host that could not be asked."""
        errors = {host: answer["error"] for host, answer in self.hosts.items()}
        return {host: f"{host} cannot be asked: {error}" for host, error in errors.items() if error}


def query_hosts(
    client: Client, project: str, *, hosts: Iterable[str] = (), volumes: Iterable[str] = ()
) -> Survey:
    """Ask some hosts, or else all, for a project's containers and for which of the ``volumes`` they have."""
    found = client.for_all_hosts().get(
        "compose", project, hosts=",".join(hosts) or None, volumes=",".join(volumes) or None
    )
    return Survey({each["host"]: each for each in found["hosts"]})


def describe_container_state(container: Record) -> str:
    """Describe a container's state, as in "healthy" or "exited (1)"."""
    if container["state"] == "exited":
        return f"exited ({container['exit_code']})"
    return str((container["state"] == "running" and container["health"]) or container["state"])
