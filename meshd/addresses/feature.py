"""Address allocation: answers other hosts' requests for blocks, and confirms grants."""

from functools import partial

from meshd import node
from meshd.addresses import answers, space
from meshd.addresses.confirmations import Holds
from meshd.feature import Feature
from meshd.model import Kind
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks, Job
from meshd.state.store import Change


def _hooks(cluster: Cluster) -> Hooks:
    holds = Holds(cluster.me, cluster.grants)

    def grant_changed(change: Change) -> None:
        if change.item is not None:
            holds.watch(change.key.id)

    return Hooks(
        parts=[holds],
        index={Kind.GRANT: grant_changed},
        on_event={
            node.BlockAsked: lambda event: cluster.spawn(answers.answer, cluster, event.peer, event.ask),
            node.HoldAsked: lambda event: cluster.background(answers.vouch, cluster, event.peer, event.hold),
            node.HeldTold: lambda event: holds.heard(event.peer, event.held),
        },
        jobs=[Job(partial(space.fetch_first, cluster), needs_sync=True)],
    )


FEATURE = Feature(_hooks)
