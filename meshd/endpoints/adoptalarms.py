"""Tells an operator what came of a lost state (adopt.py): who waits, who has lost a name, who was cut off."""

from collections.abc import Mapping, Sequence

import structlog

from meshd.model import Endpoint, Network, text_first, text_id
from meshd.networks import networks
from meshd.plan import recovered
from meshd.runtime.cluster import Cluster

log = structlog.get_logger()

ADOPTING, ADOPTED, KEPT, CUT_OFF = "adopting", "adopted", "unknown-networks", "cut-off"
"""The alarms raised here."""
NAMED_MAX = 4


def tell_waiting(cluster: Cluster) -> None:
    """Give no address until the alarm ADOPTING ends, and say why."""
    why = "this host runs containers that it has no record of, and asks the other hosts first"
    cluster.stop_allocation(ADOPTING, why)
    cluster.alarm(ADOPTING, f"{why}; until then no endpoint is added here")


def tell_outcome(cluster: Cluster) -> None:
    """Raise or take back the alarms about what has lost its name, and about networks that nobody knows."""
    said = []
    if named := _nameless(cluster, cluster.networks):
        said.append(f"networks {named} ({networks.NAME_AGAIN})")
    if named := _nameless(cluster, cluster.endpoints):
        said.append(f"endpoints {named} (a container gets its name back when it is started anew)")
    if said:
        cluster.alarm(
            ADOPTED, f"records were lost, and written anew from the kernel without names: {'; '.join(said)}"
        )
    else:
        cluster.calm(ADOPTED)
    if cluster.kept:
        cluster.alarm(
            KEPT,
            f"containers run on networks or subnets that no host has a record of ({text_first(sorted(cluster.kept), NAMED_MAX, text_id)}), "
            "and keep their traffic: start a host that knows these networks, or end the containers and then create the networks anew",
        )
    else:
        cluster.calm(KEPT)


def _nameless(cluster: Cluster, records: Mapping[bytes, Network | Endpoint]) -> str:
    """Name the first of these records that were adopted and still lack their names; "" where none does."""
    adopted = (id_ for id_ in cluster.adoption.written if id_ in records)
    return text_first(
        [records[id_].name for id_ in adopted if records[id_].name == recovered.name(id_)], NAMED_MAX
    )


def cut_off(cluster: Cluster, devices: Sequence[str]) -> None:
    """Tell that containers' devices were deleted which no record explains. Where no state was lost, they are mostly left by
    an attach or a detach that was cut short."""
    named = text_first(devices, NAMED_MAX)
    log.warning("deleted devices of containers that no record explains", devices=named)
    if cluster.lost_state:
        cluster.alarm(
            CUT_OFF,
            "containers have lost their network, since their endpoint or network was removed, or their address is another's "
            f"(devices {named}): start them anew, then systemctl restart meshd",
        )
