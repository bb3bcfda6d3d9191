"""Address allocation: answers other hosts' requests for blocks, and confirms grants."""

from functools import partial

from meshd.addresses import answers, space
from meshd.addresses.confirmations import Confirmations
from meshd.addresses.former import FormerAddresses
from meshd.feature import Feature
from meshd.messages import BlockAsk, Held, Hold, SubnetAsk
from meshd.model import Kind
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks, Job
from meshd.state.store import Change


def _hooks(cluster: Cluster) -> Hooks:
    holds, formers = Confirmations(cluster.me, cluster.grants), FormerAddresses(cluster)

    def grant_changed(change: Change) -> None:
        if change.item is not None:
            holds.watch(change.key.id)

    def takeover_changed(change: Change) -> None:
        if change.item is None:
            cluster.grants.provisional.discard(change.key.id)
        else:
            cluster.grants.provisional.add(change.key.id)

    return Hooks(
        parts=[holds, formers],
        index={
            Kind.GRANT: grant_changed,
            Kind.TAKEOVER: takeover_changed,
            Kind.FORMER_ADDRESS: formers.changed,
        },
        on_message={
            BlockAsk: partial(cluster.background, answers.answer, cluster),
            SubnetAsk: partial(cluster.background, answers.answer, cluster),
            Hold: partial(cluster.background, answers.vouch, cluster),
            Held: holds.heard,
        },
        jobs=[Job(partial(space.prefetch_blocks, cluster), needs_sync=True)],
    )


FEATURE = Feature(_hooks)
