"""Address allocation: answers other hosts' requests for blocks, and confirms grants."""

from collections.abc import Iterator
from functools import partial

from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.state.store import Change
from meshd.features.addresses import answers, changed, space
from meshd.features.addresses.context import AddressContext
from meshd.features.addresses.former import FormerAddresses
from meshd.features.base import Feature
from meshd.features.networks.grant_requests import GrantRequests
from meshd.messages import BlockAsk, Hold, SubnetAsk
from meshd.model import Kind
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob


class AddressesFeature(Feature):
    """Keeps this host supplied with address blocks, and gives blocks to other hosts."""

    def __init__(self, cluster: Cluster, grant_requests: GrantRequests, served: ServiceIndex) -> None:
        self.cluster = cluster
        self.grant_requests = grant_requests
        self.former_addresses = FormerAddresses(cluster)
        self.changed_addresses = changed.ChangedAddressWatch(cluster, self.former_addresses)
        self.ctx = AddressContext(cluster, grant_requests, served)

    def hooks(self) -> Iterator[Hooks]:
        """Answer other hosts' requests for blocks, and follow the grants."""
        cluster = self.cluster

        def takeover_changed(change: Change) -> None:
            if change.item is None:
                cluster.grants.provisional.discard(change.key.id)
            else:
                cluster.grants.provisional.add(change.key.id)

        yield Hooks(
            index={
                Kind.TAKEOVER: takeover_changed,
                Kind.FORMER_ADDRESS: self.former_addresses.changed,
            },
            on_message={
                BlockAsk: cluster.tasks.as_background_handler(partial(answers.answer, self.ctx)),
                SubnetAsk: cluster.tasks.as_background_handler(partial(answers.answer, self.ctx)),
                Hold: cluster.tasks.as_background_handler(partial(answers.confirm_grants, cluster)),
            },
            jobs=[
                PeriodicJob(partial(space.prefetch_blocks, cluster, self.grant_requests), needs_sync=True),
                PeriodicJob(self.changed_addresses.review),
            ],
        )
