"""The interface of a feature that forwards packets past the bridge and its nftables rules."""

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from typing import NamedTuple, Protocol

from meshd.core.plan.elements import SetElementKey
from meshd.core.plan.network_state import DesiredNetworkState
from meshd.core.plan.objects import Finding
from meshd.core.plan.rulesets import Changes, Ruleset
from meshd.core.plan.view import View
from meshd.model import EndpointId, NetworkId


class WrittenKernelState(NamedTuple):
    """The state that the reconciler has just written. Use it only during the call that receives it."""

    view: View  # may have only the changed endpoints
    parts: Mapping[NetworkId, DesiredNetworkState]
    # Yields each feature's set elements with the ruleset's name, also those kept from the previous run.
    elements: Callable[[], Iterable[tuple[str, SetElementKey]]]
    barred_ports: Set[str]  # the bridge ports that the previous run isolated, and that have no record so far


class FastPathListener(Protocol):
    """Follows the reconciler's writes in its thread, so a change is complete once ``settled`` returns.

    Only ``missing`` raises an error.
    """

    def before_rules(self, changes: Sequence[tuple[Ruleset, Changes]]) -> None:
        """Return to the bridge the endpoints that these set elements, which are written next, apply to."""

    def after_changes(
        self, written: WrittenKernelState, changed: Mapping[NetworkId, Set[EndpointId]]
    ) -> None:
        """Follow a change of some networks and endpoints."""

    def after_comparison(self, written: WrittenKernelState) -> None:
        """Compare everything, and repair the differences."""

    def missing(self) -> list[Finding]:
        """List the tc filters that another program has deleted. Raises KernelError."""

    def spare(self, port: str, *, spared: bool) -> None:
        """Leave a new bridge port without a qdisc, so that another program can add its own, or end that."""

    def close(self) -> None:
        """Return all packets to the bridge, for good."""
