"""Completes an adopted endpoint when its original record arrives late, from a host that was unreachable.

A veth shows only the first bytes of its endpoint's id, so the adopted endpoint has an id of its own, and both
records exist for a moment. Other devices show the whole id, and the original record simply replaces the
adopted one (takeover.py).
"""

from functools import partial

from msgspec.structs import replace

from meshd.core.plan import names, recovered
from meshd.core.state import labels
from meshd.errors import BadRequest
from meshd.features.endpoints import amend
from meshd.model import Endpoint, EndpointId, HostId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables


def former_host_ids(tables: Tables) -> list[HostId]:
    """Return the ids that this machine had before it lost its state: other hosts with its address."""
    address = tables.members[tables.me].facts.address
    found = (id_ for id_, facts in tables.hosts.items() if id_ != tables.me and facts.vtep == address)
    return [id_ for id_ in found if not tables.at_different_sites(id_, tables.me)]


async def copy_original_to_adopted(cluster: Cluster, original_id: EndpointId) -> None:
    """Copy an original record to the endpoint that was adopted in its place, if there is one.

    Raises Unavailable on a disk error.
    """
    if (original := cluster.endpoints.get(original_id)) is None:
        return
    id_ = names.id_with_mac(original_id[: names.NAME_HEX // 2], original.mac)
    adopted = cluster.endpoints.get(id_)
    attachment = cluster.attachments.get(id_)
    if adopted is None or attachment is None or adopted.created_ms == original.created_ms:
        return
    # A container that was attached later may have reused the id. Its record is complete.
    if recovered.is_recovered(attachment) or adopted.name == recovered.placeholder_name(id_):
        await amend.update_endpoint_record(cluster, id_, partial(_with_original_fields, id_, original))


def _with_original_fields(id_: EndpointId, original: Endpoint, adopted: Endpoint) -> Endpoint:
    """Return ``adopted`` with those fields of ``original`` that the kernel does not store."""
    adopted = replace(
        adopted,
        ifname=original.ifname,
        created_ms=original.created_ms,
        labels=_merged_labels(adopted.labels, original.labels),
        labels_pending=adopted.labels_pending and original.labels_pending,
        draining=adopted.draining or original.draining,
        declares=original.declares if adopted.declares is None else adopted.declares,
        rest=original.rest,
    )
    if adopted.name != recovered.placeholder_name(id_):
        return adopted  # Docker has reported the container's current name and health
    return replace(adopted, name=original.name, aliases=original.aliases, health=original.health)


def _merged_labels(reported: labels.Labels, original: labels.Labels) -> labels.Labels:
    """Combine the labels that Docker has reported with the original ones, which include network options."""
    try:
        return labels.from_mapping(labels.to_mapping(reported) | labels.to_mapping(original))
    except BadRequest:
        return original
