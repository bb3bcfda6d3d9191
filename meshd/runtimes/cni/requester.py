"""Recognises a container that a CNI runtime has started before, so that it gets its former address."""

from collections.abc import Mapping

import msgspec

from meshd.features.addresses.former import FormerAddresses
from meshd.features.endpoints.request import RequestingContainer
from meshd.features.networks import networks
from meshd.model import ContainerRef
from meshd.runtimes.cni.config import AddRequest
from meshd.runtimes.cni.names import to_valid_name
from meshd.system.agent.tables import Tables


def identify_container(
    tables: Tables,
    former_addresses: FormerAddresses,
    asked: AddRequest,
    args: Mapping[str, str],
    container_id: str,
) -> RequestingContainer:
    """Identify the container of an ADD. ``args`` is CNI_ARGS. Raises NotFound if the network is unknown.

    A Kubernetes pod is known by its UID, because each of its sandboxes has a new container id. Only podman
    keeps stopped containers as a rule, and only its names are unique on a host. But it does not report their
    removal, so a container's address is not kept from others until it has returned once or has run for long.
    """
    request = asked.request
    container = ContainerRef(
        runtime="cni",
        id=to_valid_name(args.get("K8S_POD_UID") or container_id),
        name=(request.name or "") if asked.is_podman else "",
        automatic=not request.ips,
    )
    network = networks.find_by_name_or_id(tables, request.network)
    formers = former_addresses.of(network.id, container, request.ifname)
    return RequestingContainer(
        msgspec.structs.replace(container, restartable=asked.is_podman and bool(formers)), formers
    )
