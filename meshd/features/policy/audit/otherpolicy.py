"""How another kind of policy takes part in `policy test` and `policy denied`."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from meshd.core.plan.elements import SetElementKey
from meshd.core.plan.rulesets import Ruleset
from meshd.features.policy.audit.deniedsets import KernelDeniedFlow
from meshd.features.policy.audit.history import DeniedFlowKey
from meshd.features.policy.model.selectors import ProtocolPortRange
from meshd.model import NetworkId


class Flows(NamedTuple):
    """The flows from any of some addresses or CIDRs to any of some others."""

    sources: Sequence[str]
    destinations: Sequence[str]
    ports: ProtocolPortRange
    directions: tuple[str, ...] = ("egress", "ingress")  # only one, if NAT lies between the two ends
    masqueraded: bool = False  # the sources are nodes' addresses, but the calls are their clients'


class OtherPolicyVerdict(NamedTuple):
    """Another policy's verdict on flows."""

    allowed: bool
    reason: str  # a whole sentence without its full stop
    policies: tuple[str, ...] = ()  # the names of the policies that decide
    remedy: str = ""  # how to allow a denied flow, in words


class AdditionalPolicy(Protocol):
    """A policy that is enforced in addition to meshd's own. A connection must pass both."""

    @property
    def tables(self) -> Ruleset:
        """The nftables tables in which the kernel records denied flows."""

    def covers(self, network: NetworkId) -> bool:
        """Return whether the policy may apply to a network on any host."""

    def is_active(self) -> bool:
        """Return whether this host enforces the policy."""

    async def test(self, network: NetworkId, flows: Sequence[Flows]) -> OtherPolicyVerdict | None:
        """Judge flows, or return None if the policy isolates none of their ends. Raises Unavailable."""

    async def denied(self) -> Mapping[SetElementKey, KernelDeniedFlow | None]:
        """Read the denied flows from the kernel. None stands for one to discard. Raises KernelError."""

    def denying(self, flow: DeniedFlowKey) -> tuple[str, ...] | None:
        """Return the policies that deny a flow now, or None if it is allowed."""

    def has_ended(self, flow: DeniedFlowKey) -> bool:
        """Return whether an end of a flow is gone, so that the flow cannot be judged again."""
