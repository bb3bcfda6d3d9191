"""The events that the reconciler and the lookup tables report to the features (Hooks.on_event)."""

from collections.abc import Sequence, Set
from typing import NamedTuple

from meshd.core.plan.changes.kinds import Named
from meshd.core.plan.changes.ops import Op
from meshd.core.plan.objects import ForeignChain
from meshd.model import Item


class RecordSuperseded(NamedTuple):
    """A record that this host has committed was not stored, because a higher version arrived meanwhile."""

    item: Item


class KernelRepaired(NamedTuple):
    """The reconciler has undone another program's changes."""

    ops: Sequence[Op]


class AuxiliaryObjectsRepaired(NamedTuple):
    """The daemon has repaired objects that have no ops, such as the tunnel, a ruleset or a route set."""

    objects: Sequence[Named]


class ContestedObjectsChanged(NamedTuple):
    """The kernel objects that another program keeps changing are now ``objects``, which may be empty."""

    objects: Set[Named]


class ForeignDevicesChanged(NamedTuple):
    """A device or address that is not meshd's has changed."""

    device: str = ""  # empty if any device may have changed
    # Only a tap or veth, or its link-local address, has changed. Most of these devices belong to guests or
    # containers, and do not affect the host.
    of_tap: bool = False


class ForeignFirewallsChanged(NamedTuple):
    """Another program may have changed its nftables rules."""


class FiltersDeleted(NamedTuple):
    """Another program has deleted tc filters, which may be meshd's, from a device."""

    device: str


class VethStateChanged(NamedTuple):
    """The host ends of these veth pairs may have vanished, or lost or gained their carrier."""

    ports: Set[str] | None  # None if any may have


class TapCarrierChanged(NamedTuple):
    """A device that may be a guest's tap has lost or gained its carrier."""

    device: str


class OrphanDevicesDeleted(NamedTuple):
    """The reconciler has deleted these containers' devices, because no endpoint record matched them."""

    devices: Sequence[str]


class ForwardAcceptsChanged(NamedTuple):
    """meshd has added or removed its accept rules in another firewall's forward chain.

    This event is not sent when meshd only restores rules that another program had deleted.
    """

    chain: ForeignChain
    added: bool
