"""Finds the port and addresses that meshd shares with a Docker Swarm on this host, for init, join and doctor.

meshctl asks Docker itself, because the daemon has no access to Docker's socket.
"""

import http.client
import json
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import closing
from ipaddress import ip_network
from typing import Any

from meshctl.setup import systemd

DEFAULTS = {"vxlan.port": 4789, "pools.v4": ["10.128.0.0/9"], "docker.socket": "/run/docker.sock"}  # meshd's
SWARM_PORT, SWARM_POOL = 4789, "10.0.0.0/8"  # Docker's defaults
MEMBER_STATES = ("active", "pending", "locked")
ANSWER_S = 3.0
LEAVE = "leave the Swarm once its stacks have moved (see docs/start/swarm.md)"


def find_collisions(settings: Mapping[str, Any]) -> list[str]:
    """Return a warning for each collision. ``settings`` has meshd's settings by keys such as "vxlan.port".

    The list is empty if Docker is missing, stopped, hung or closed to this user.
    """
    settings = {**DEFAULTS, **settings}
    try:
        if not os.path.exists(settings["docker.socket"]) or _is_docker_stopped():
            return []
        swarm = _read_docker_info(settings["docker.socket"])["Swarm"]
        if swarm["LocalNodeState"] not in MEMBER_STATES:
            return []
        return [*_describe_collisions(swarm.get("Cluster") or {}, settings)]
    except (OSError, http.client.HTTPException, ValueError, KeyError, TypeError):
        return []


def _is_docker_stopped() -> bool:
    """Return whether a connection would make systemd start a Docker that the operator has stopped."""
    return systemd.is_init_system() and systemd.is_active("docker.socket") and not systemd.is_active("docker")


def _read_docker_info(path: str) -> Any:
    with closing(http.client.HTTPConnection("docker")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(ANSWER_S)
        connection.sock.connect(path)
        connection.request("GET", "/info")
        return json.load(connection.getresponse())


def _describe_collisions(cluster: Mapping[str, Any], settings: Mapping[str, Any]) -> Iterator[str]:
    """Compare a Swarm's settings with meshd's. ``cluster`` is empty except on a working manager."""
    assumed = "" if cluster else " (its default; only a manager can tell)"
    port = cluster.get("DataPathPort") or SWARM_PORT
    if port == settings["vxlan.port"]:
        yield (
            f"Docker Swarm also uses UDP port {port}{assumed}, which works unless one of its overlays has "
            f"the VNI of a meshd network, so avoid --vni; {LEAVE}, "
            "or set another [vxlan] port on all hosts and restart meshd"
        )
    ours = [ip_network(each) for each in settings["pools.v4"]]
    theirs = [ip_network(each, strict=False) for each in cluster.get("DefaultAddrPool") or [SWARM_POOL]]
    if shared := [str(pool) for pool in theirs if any(map(pool.overlaps, ours))]:
        yield (
            f"Docker Swarm takes subnets from {', '.join(shared)}{assumed}, which overlaps meshd's pool, "
            f"and a container cannot join two networks that overlap; {LEAVE}, "
            "or set [pools] v4 to another range on all hosts and reload meshd"
        )
