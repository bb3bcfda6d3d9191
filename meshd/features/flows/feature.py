"""Connects the list of flows to the daemon."""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial

import trio

from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.store import Change
from meshd.features.base import Feature
from meshd.features.dns.directory import NameDirectory
from meshd.features.flows.report import QUERY, answer_flow_query
from meshd.features.flows.routes import ROUTES
from meshd.features.policy.audit.recorder import DeniedFlowRecorder
from meshd.features.policy.context import PolicyContext
from meshd.model import Endpoint, Kind
from meshd.system.agent.hooks import Hooks

ENDED_MAX = 1000


class FlowsFeature(Feature):
    """Reports the connections that the policy's nftables table tracks."""

    routes = ROUTES

    def __init__(
        self,
        policy_ctx: PolicyContext,
        recorder: DeniedFlowRecorder,
        names: NameDirectory,
        read_young: Callable[[], Mapping[str, Mapping[bytes, float]]],
    ) -> None:
        self.cluster = policy_ctx.cluster
        self._policy_ctx = policy_ctx
        self._recorder = recorder
        self._names = names
        self._read_young = read_young  # returns the connections that only acceleration has recorded
        self._one_reader = trio.CapacityLimiter(1)
        # All hosts' ended endpoints with the Unix time of their end, latest first.
        self.ended_endpoints: deque[tuple[Endpoint, float]] = deque(maxlen=ENDED_MAX)

    def hooks(self) -> Iterator[Hooks]:
        """Answer other hosts' queries, and remember the endpoints that end."""
        answer = partial(
            answer_flow_query,
            self._policy_ctx,
            self._recorder,
            self._names,
            self._read_young,
            self._one_reader,
        )
        yield Hooks(
            on_record=dict.fromkeys((Kind.ENDPOINT, Kind.LOCAL_ENDPOINT), self._remember_ended_endpoint),
            queries=[QUERY.make_handler(answer)],
        )

    def _remember_ended_endpoint(self, change: Change) -> None:
        gone = change.former
        if change.body is None and isinstance(gone, Endpoint) and kind_of(gone) is not EndpointKind.HOST:
            self.ended_endpoints.appendleft((gone, self.cluster.clock.wall_ms() / 1000))
