"""Alarms about rebuilding lost records (adopt.py): delays, lost names and disconnected containers."""

from collections.abc import Mapping, Sequence

import structlog

from meshd.alarms import AlarmKind
from meshd.core.plan import recovered
from meshd.features.endpoints.adoption import AdoptionState
from meshd.features.networks import networks
from meshd.model import Endpoint, Network, text_first, text_id
from meshd.system.agent.alarms import ActiveAlarms
from meshd.system.agent.cluster import Cluster

log = structlog.get_logger()

ADOPTING = AlarmKind("adopting", check="state", stops_allocation=True)
ADOPTED = AlarmKind("adopted", check="state")
KEPT = AlarmKind("unknown-networks", check="state")
CUT_OFF = AlarmKind("cut-off", check="state")


def raise_adopting_alarm(alarms: ActiveAlarms) -> None:
    """Raise the ADOPTING alarm, which stops the allocation of addresses."""
    why = "this host runs containers that it has no record of, and is asking the other hosts for the records"
    hint = "start any host that is off"
    alarms.report(ADOPTING(f"{why}; no endpoint can be added here until that is done", hint))


def update_lost_record_alarms(cluster: Cluster, adoption: AdoptionState) -> None:
    """Raise or clear the alarms about lost names and about networks that no host has a record of."""
    said = []
    if named := _describe_unnamed_objects(adoption, cluster.networks):
        said.append(f"networks {named} ({networks.NAME_AGAIN})")
    if named := _describe_unnamed_objects(adoption, cluster.endpoints):
        said.append(f"endpoints {named} (a container gets its name back when it is restarted)")
    rebuilt = "records were lost and have been rebuilt from the kernel's state, without names"
    cluster.alarms.update(ADOPTED, ADOPTED(f"{rebuilt}: {'; '.join(said)}") if said else None)
    kept = KEPT(
        "containers run on networks or subnets that no host has a record of "
        f"({text_first(sorted(cluster.kept), show=text_id)}); their traffic is not interrupted",
        "start a host that knows these networks, or stop the containers and then recreate the networks; "
        "to restore their policy and services too, apply an earlier meshctl export",
    )
    cluster.alarms.update(KEPT, kept if cluster.kept else None)


def _describe_unnamed_objects(adoption: AdoptionState, records: Mapping[bytes, Network | Endpoint]) -> str:
    """List the first few adopted networks or endpoints whose original name is still lost, or return ""."""
    adopted = (id_ for id_ in adoption.written if id_ in records)
    return text_first(
        [records[id_].name for id_ in adopted if records[id_].name == recovered.placeholder_name(id_)]
    )


def report_deleted_devices(alarms: ActiveAlarms, adoption: AdoptionState, devices: Sequence[str]) -> None:
    """Report that container devices without a record were deleted.

    An alarm is raised only if this host has lost state. Otherwise the devices are usually left over from an
    interrupted attach or detach, so their deletion is only logged.
    """
    # If an endpoint is detached right after its adoption, a busy reconciler may never have seen its record.
    devices = [each for each in devices if each not in adoption.devices]
    if not devices:
        return
    named = text_first(devices)
    log.warning("deleted container devices that have no record", devices=named)
    if adoption.lost_state:
        alarms.report(
            CUT_OFF(
                "containers have lost their network, because their endpoint or network was removed or "
                f"their address belongs to another endpoint (devices {named})",
                "recreate them, then",
                remedy="systemctl restart meshd",
            )
        )
