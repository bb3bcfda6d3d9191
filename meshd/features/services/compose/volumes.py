"""Reports a Compose service that keeps data on several hosts. It changes nothing.

Compose leaves a service's container running when the service is moved to another host. The new container
starts with an empty volume and has the same name, so callers reach either copy of the data.
"""

import re

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.state.labels import CONTAINER_PREFIX
from meshd.core.state.store import Change
from meshd.features.services.compose.declarations import compose_service_of, is_running
from meshd.model import Endpoint, EndpointId, NetworkId, text_first
from meshd.system.agent.cluster import Cluster

SPLIT_DATA = AlarmKind("compose-volumes", check="services")
PER_HOST = "volumes=per-host"  # the endpoint label that says that each host is meant to have its own data

_NO_DATA = re.compile(r"/(etc|dev|(var/)?(run|tmp)|var/lib/docker)(/|$)|.*/(\.?cache|logs?)(/|$)")
_DATA = re.compile(r"(/var/lib|/var/opt|/bitnami|.*/(data|pgdata|db))(/[^.]*)?")

_Key = tuple[str, NetworkId]  # PROJECT/SERVICE, and a network of its containers


def is_data_mount_path(path: str, *, bind: bool) -> bool:
    """Return whether a writable named volume or bind mount at this path in a container counts as data.

    Most bind mounts hold configuration or code, so they count only at the paths that databases use.
    """
    return not _NO_DATA.match(path) and (not bind or bool(_DATA.fullmatch(path)))


class SplitVolumeWatch:
    """Finds the Compose services whose containers have volumes on more than one host."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._containers: dict[_Key, dict[EndpointId, Endpoint]] = {}
        self._due: set[_Key] = set()
        self._split: set[_Key] = set()

    def index(self, change: Change) -> None:
        """Update the lookup table for a changed endpoint record."""
        for body, present in ((change.former, False), (change.body, True)):
            if isinstance(body, Endpoint) and body.volume and (owner := compose_service_of(body)):
                self._due.add(key := (owner, body.network))
                containers = self._containers.setdefault(key, {})
                containers.pop(change.key.id, None)
                if present and is_running(body) and PER_HOST not in body.labels:
                    containers[change.key.id] = body

    def review(self) -> None:
        """Raise the alarm if a service has data on several hosts, or else clear it."""
        while self._due:
            self._split.discard(key := self._due.pop())
            hosts = {each.host for each in self._containers[key].values()}
            if len(hosts) > 1:
                self._split.add(key)
            elif not hosts:
                del self._containers[key]
        # If the cluster knows which host has the data, the other containers are reported as second copies.
        split = {key for key in self._split if key[0].partition("/")[::2] not in self._cluster.data_locations}
        self._cluster.alarms.update(SPLIT_DATA, self._split_volume_alarm(split) if split else None)

    def _split_volume_alarm(self, split: set[_Key]) -> Alarm:
        owner, *others = sorted({owner for owner, _ in split})
        containers = self._containers[min(split)].values()
        hosts = sorted(map(self._cluster.host_name, {each.host for each in containers}))
        summary = (
            f"the Compose service {owner} runs on {text_first(hosts)} with a volume at "
            f"{min(each.volume for each in containers)!r}, so its callers may get different data"
        )
        if others:
            summary += f" (also on several hosts: {text_first(others)})"
        return SPLIT_DATA(
            summary,
            f"if that is meant, give the service the label {CONTAINER_PREFIX}{PER_HOST}; "
            "otherwise, in the project's folder on each host that should not have the service, run",
            remedy=shell.quote_command("docker", "compose", "rm", "-sf", owner.partition("/")[2]),
        )
