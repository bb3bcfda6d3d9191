"""Finds the endpoint that a CNI call refers to.

This host stores each endpoint's owner: the names of the CNI configuration, the container and the interface.
DEL and GC find an endpoint by its owner, so they need neither the namespace nor prevResult. If the stored
owner was lost, DEL and CHECK identify the endpoint by the interface in the container's namespace
(adopted.py).
"""

from typing import NamedTuple

from meshd.config import Settings
from meshd.features.endpoints.request import NETNS_PATH_MAX
from meshd.model import EndpointId
from meshd.runtimes.cni import adopted
from meshd.runtimes.cni import config as parse
from meshd.runtimes.cni.config import Config
from meshd.runtimes.cni.keptlabels import SavedContainerLabels
from meshd.runtimes.cni.records import CniCall
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables


class RuntimeEndpointKey(NamedTuple):
    """The three names by which a container runtime identifies an endpoint.

    ``network`` is the name of the CNI configuration. No field is empty or contains "/".
    """

    network: str
    container: str
    ifname: str

    def __str__(self) -> str:
        return "/".join(("cni", *self))


def cni_endpoints(tables: Tables) -> dict[RuntimeEndpointKey, EndpointId]:
    """Return this host's endpoints that CNI runtimes asked for."""
    endpoints = {}
    for id_, attachment in tables.attachments.items():
        runtime, *names = attachment.owner.split("/")
        if runtime == "cni" and len(names) == 3:
            endpoints[RuntimeEndpointKey(*names)] = id_
    return endpoints


def find_endpoint(tables: Tables, owner: RuntimeEndpointKey) -> EndpointId | None:
    """Return the endpoint that the container runtime identifies by ``owner``, or None."""
    return next(iter(tables.attachments.by_runtime_owner(str(owner))), None)


def sibling_endpoints(tables: Tables, owner: RuntimeEndpointKey, cookie: int) -> list[EndpointId]:
    """Return the container's other CNI endpoints in the network namespace with this ``cookie``."""
    siblings = []
    for id_ in tables.attachments.endpoints_in_namespace(tables.boot_id, cookie):
        other_owner = tables.attachments[id_].owner  # cni/NETWORK/CONTAINER/IFNAME
        runtime_and_container = other_owner.split("/")[::2]
        if other_owner != str(owner) and runtime_and_container == ["cni", owner.container]:
            siblings.append(id_)
    return siblings


def owner_of(call: CniCall, config: Config) -> RuntimeEndpointKey:
    """Return the configuration name, container id and interface name of a call. Raises CniRefusal."""
    return RuntimeEndpointKey(config.name, parse.container(call.environment), parse.ifname(call.environment))


def netns_path(call: CniCall) -> str:
    """Return the path of the container's namespace, or "" if the call has no absolute path."""
    path = call.environment.get("CNI_NETNS", "")
    return path[:NETNS_PATH_MAX] if path.startswith("/") else ""


async def find_or_claim_endpoint(cluster: Cluster, call: CniCall, config: Config) -> EndpointId | None:
    """Return the endpoint that a CNI call refers to, or None.

    If the endpoint's record was rebuilt after state loss, it lacks the container id. The endpoint is then
    recognised by the container's interface, and the id is stored again. Raises CniRefusal, Unavailable
    (disk).
    """
    owner = owner_of(call, config)
    if call.link and find_endpoint(cluster, owner) is None:
        await adopted.claim_adopted_endpoint(cluster, call, config, str(owner), netns_path(call))
    return find_endpoint(cluster, owner)


def saved_labels_of(settings: Settings, owner: RuntimeEndpointKey) -> SavedContainerLabels:
    """Return the store in which this host saves a podman container's labels."""
    return SavedContainerLabels(settings.host.state_dir, owner.container, owner.network)
