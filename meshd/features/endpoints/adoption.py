"""The state of the adoption of running containers, which adopt.py carries out."""

from meshd.core.plan.recovered import RunningEndpoint
from meshd.model import Attachment, EndpointId, Network, NetworkId, Version


class AdoptionState:
    """The objects found in the kernel and in the state at start-up, and the progress of their adoption."""

    def __init__(self) -> None:
        self.waiting: dict[str, RunningEndpoint] = {}
        """Running endpoints that are not yet adopted or rejected, by device name."""
        self.networks: dict[NetworkId, Network] = {}  # networks as reconstructed from the kernel
        self.encrypted: set[NetworkId] = set()
        """The encrypted networks, recognised by a VXLAN device that sends through the WireGuard tunnel."""
        self.knew_others = False  # whether the kernel's entries show that the cluster had other hosts
        self.written: list[bytes] = []
        """Ids of the adopted networks and endpoints, which may lack their original names."""
        self.devices: set[str] = set()  # the devices of the adopted endpoints
        self.lost_state = False  # whether this daemon has found out that some of its records were lost
        self.may_be_old = False
        """Whether the state on disk may have been restored from an old backup.

        This is assumed if the daemon's run directory had no copy of the state to compare with.
        """
        self.outdated: dict[EndpointId, Version] = {}
        """The versions of stored tombstones that match running endpoints, if the state may be outdated.

        These tombstones are ignored, because they may belong to an earlier container with the same address.
        """
        self.inherited: dict[EndpointId, Attachment] = {}
        """The attachments that were in the state at start-up."""

    def has_pending_on_parent(self, parent: str) -> bool:
        """Return whether a macvlan or ipvlan that awaits adoption has this parent."""
        return any(each.parent == parent for each in self.waiting.values())
