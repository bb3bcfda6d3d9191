"""Handles a repeated attach, which returns the existing endpoint if it matches the request.

If the endpoint's device was deleted together with its parent interface, it is recreated.
"""

from collections.abc import Iterable

import msgspec

from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.attachments import is_guest
from meshd.errors import Conflict, InUse
from meshd.features.endpoints import inherited, lan
from meshd.features.endpoints.adoption import AdoptionState
from meshd.features.endpoints.records import local_endpoint_record, next_record_version
from meshd.features.endpoints.request import AttachedEndpoint, CheckedRequest
from meshd.features.networks import networks
from meshd.model import HOST_NETNS, Body, EndpointId, Item, Kind, text_ip, text_mac
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.eventlog import endpoint_event_fields
from meshd.system.agent.tables import Tables


def require_matching_endpoint(
    tables: Tables, there: EndpointId, network: Item, wanted: CheckedRequest
) -> AttachedEndpoint:
    """Return the existing endpoint ``there`` if it matches the request. Raises Conflict otherwise."""
    endpoint = tables.endpoints[there]
    attachment = tables.attachments[there]
    request = wanted.request
    here = "this host is" if request.netns.cookie == HOST_NETNS else f"{request.ifname} of this namespace is"
    other_network_hint = "use another --ifname, or detach it"
    if is_guest(attachment):
        here = "this tap is"
        other_network_hint = "detach it first"
    is_runtime = bool(wanted.owner) and not is_guest(attachment)
    if wanted.owner and attachment.owner != wanted.owner:
        whose = attachment.owner or f"endpoint {endpoint.name}, created by meshctl attach"
        raise InUse(f"{here} already attached: {whose}", "detach it first", [there])
    if endpoint.network != network.id:
        other = tables.network_name(endpoint.network)
        what = f"{here} endpoint {endpoint.name} of network {other}"
        raise InUse(what, other_network_hint, [there])
    ips = AddressLayout.of(network).parse_requested_ips(request.ips)
    asked = {
        "name": (request.name, endpoint.name),
        "mac": (text_mac(wanted.mac) if wanted.mac else "", text_mac(endpoint.mac)),
        "ip": (
            "" if {*ips} <= {*endpoint.ips} else _format_address_list(ips),
            _format_address_list(endpoint.ips),
        ),
        "alias": (_join_sorted(request.aliases), _join_sorted(endpoint.aliases)),
        "publish": (_join_sorted(map(str, wanted.published)), _join_sorted(endpoint.published)),
        "allow": (_join_sorted(wanted.allow), _join_sorted(attachment.allow)),
        # Labels are not compared if a container runtime asks: the endpoint may have been created by an
        # earlier version of meshd, which ignored labels.
        "label": ("" if is_runtime else _join_sorted(wanted.labels), _join_sorted(endpoint.labels)),
    }
    differing = [
        f"{key} is {is_ or 'none'}, not {want}" for key, (want, is_) in asked.items() if want and want != is_
    ]
    if differing:
        what = f"{here} already attached to network {tables.network_name(network.id)}: {'; '.join(differing)}"
        raise InUse(what, "detach it first to change these settings", [there])
    return AttachedEndpoint(there, endpoint, attachment, network, created=False)


def _format_address_list(ips: Iterable[bytes]) -> str:
    return ", ".join(map(text_ip, ips))


def _join_sorted(words: Iterable[str]) -> str:
    return ", ".join(sorted(set(words)))


async def recreate_orphaned_device(
    cluster: Cluster, adoption: AdoptionState, found: AttachedEndpoint
) -> AttachedEndpoint:
    """Recreate an endpoint's device that was deleted with its parent interface (plan/host/orphans.py).

    The endpoint keeps its addresses. Raises as ``attach`` does, leaving the endpoint unchanged.
    """
    id_ = found.id
    network = found.network
    endpoint = found.endpoint
    async with cluster.locks.endpoint_lock(id_), lan.choose_parent(cluster, adoption, network, None) as where:
        attachment = msgspec.structs.replace(
            found.attachment, parent=where.parent.name, parent_index=where.parent.index
        )
        before = cluster.store.get(Kind.ATTACHMENT, id_)
        item = local_endpoint_record(cluster, id_)
        if before is None or item is None:
            raise Conflict(f"endpoint {endpoint.name} was detached in the meantime")
        current = cluster.endpoints[id_]
        endpoint = inherited.with_parent_values(current, networks.settings_from_record(network), where.parent)
        changes: list[tuple[Item, Body]] = [(before, attachment)]
        if endpoint != current:
            changes.append((item, endpoint))
        found = found._replace(endpoint=endpoint, attachment=attachment, warnings=where.warnings)
        await lan.create(
            cluster, found, where, lambda: [next_record_version(cluster, *change) for change in changes]
        )
    await cluster.reconciler.settled()
    cluster.events.publish("endpoint-up", **endpoint_event_fields(cluster, id_, endpoint))
    return found
