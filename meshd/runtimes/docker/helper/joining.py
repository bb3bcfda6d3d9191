"""Describes a container while Docker starts it, so that network policy can judge its first packet.

Docker locks a container during its start, and answers an inspection only once the container runs. Its lists
of networks and containers do not wait, but lack the aliases, by which a policy can select the container. So
this module finds the container in those lists, and reads the file in which Docker keeps its configuration.
That needs root, so it runs in the helper unit.
"""

from urllib.parse import quote

import msgspec
import trio

from meshd.core.state import compose
from meshd.core.state.readiness import Health
from meshd.runtimes.docker.helper import engine
from meshd.runtimes.docker.helper.datadir import DockerdInfo
from meshd.runtimes.docker.helper.engine import ContainerFacts

VERBS = ("joining", "member", "network")
SHORT_ID = 12
ANSWER_S, BOOTING_ANSWER_S = 3.0, 0.5  # a booting dockerd starts containers before it answers any request


class ContainerQuery(msgspec.Struct, frozen=True):
    """The daemon's request to describe the container of an endpoint."""

    root: str  # dockerd's data directory, or "" if the daemon does not know it yet
    network: str  # Docker's id for the network
    endpoint: str  # Docker's id for the endpoint


class _NetworkContainer(msgspec.Struct, frozen=True):
    Name: str = ""  # the container's name
    EndpointID: str = ""


class _Network(msgspec.Struct, frozen=True):
    """GET /networks/ID."""

    Name: str = ""
    Containers: dict[str, _NetworkContainer] | None = None


class _Config(msgspec.Struct, frozen=True):
    Hostname: str = ""


class _SavedContainerConfig(msgspec.Struct, frozen=True):
    """The part of a container's config.v2.json that ``engine.Container`` lacks."""

    Config: _Config = _Config()


async def answer_container_query(path: str, verb: str, subject: str, *, is_up: bool) -> list[str]:
    """Answer "joining" with the container's facts and "member" with its name, or with [] if they are unknown.

    "network" gets the network's name. ``path`` is Docker's socket.
    Raises engine.UNANSWERED, trio.TooSlowError.
    """
    asked = msgspec.json.decode(subject, type=ContainerQuery)
    if verb == "member" and not is_up:
        return []
    with trio.fail_after(ANSWER_S if is_up else BOOTING_ANSWER_S):
        network = await engine.get(path, f"/networks/{quote(asked.network, safe='')}", _Network)
        if verb == "network":
            return [network.Name]
        names = [
            each.Name for each in (network.Containers or {}).values() if each.EndpointID == asked.endpoint
        ]
        if verb == "member" or not names:
            return names
        found = await _describe_starting_container(path, asked, network, names[0])
    return [] if found is None else [msgspec.json.encode(found).decode()]


async def _describe_starting_container(
    path: str, asked: ContainerQuery, network: _Network, name: str
) -> ContainerFacts | None:
    named = msgspec.json.encode({"name": [f"^/{name.replace('.', '[.]')}$"]}).decode()
    listed = await engine.get(
        path, f"/containers/json?all=true&filters={quote(named)}", list[engine.ContainerSummary]
    )
    if len(listed) != 1:
        return None
    id_ = listed[0].Id
    root = asked.root or (await engine.get(path, "/info", DockerdInfo)).DockerRootDir
    root = DockerdInfo(root).with_verified_paths().DockerRootDir
    text = await trio.Path(root, "containers", id_, "config.v2.json").read_bytes()
    container = msgspec.json.decode(text, type=engine.Container)
    # Before the first start, a network is filed under the name or the id by which the user gave it.
    given = [
        each
        for key, each in (container.NetworkSettings.Networks or {}).items()
        if key in (network.Name, asked.network, asked.network[:SHORT_ID]) or each.NetworkID == asked.network
    ]
    if len(given) != 1:  # `docker network connect` saves a running container's new network only afterwards
        return None
    implied = [id_[:SHORT_ID], msgspec.json.decode(text, type=_SavedContainerConfig).Config.Hostname]
    plugged = msgspec.structs.replace(given[0], DNSNames=[*(given[0].DNSNames or ()), *implied])
    name, aliases = engine.endpoint_name_and_aliases(container, plugged)
    if compose.SERVICE in (container.Config.Labels or {}):  # only a hook's labels depend on this file
        options = await trio.Path(root, "containers", id_, "hostconfig.json").read_bytes()
        host_config = msgspec.json.decode(options, type=engine.ContainerHostConfig)
        container = msgspec.structs.replace(container, HostConfig=host_config)
    labels = await engine.labels_of(path, container)
    # As a starting container, it gets no traffic from a service until Docker reports that it runs.
    return ContainerFacts(asked.endpoint, name, aliases, labels=labels, health=Health.STARTING, container=id_)
