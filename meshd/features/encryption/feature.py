"""The hooks for encrypting a network in use. The rest of the package is loaded at its first use."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.features.base import Feature, LazyPart
from meshd.features.hosts.narrowpaths import PathMtuAdjuster
from meshd.features.networks.update import write_encrypted_record
from meshd.model import Kind, Network, NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob, RecordUpdate
from meshd.system.agent.query import Handler
from meshd.system.process.ondemand import DeferredHandlers

if TYPE_CHECKING:
    from meshd.features.encryption.rollout import EncryptionRollout

QUERIES = ("tunnel-test-begin", "tunnel-test-probe", "tunnel-test-end", "encryption-confirm")


class EncryptionFeature(Feature):
    """Encrypts networks in use, and keeps them encrypted."""

    def __init__(self, cluster: Cluster, served: ServiceIndex, narrow_paths: PathMtuAdjuster) -> None:
        def build() -> "EncryptionRollout":
            from meshd.features.encryption.rollout import EncryptionRollout

            return EncryptionRollout(cluster, served, narrow_paths)

        self._cluster = cluster
        self._rollout = LazyPart(cluster, build, {})

    async def check(self, network: NetworkId) -> None:
        """Raise Unavailable unless all hosts that use a network could encrypt it."""
        await (await self._rollout.get()).check(network)

    async def encrypt(self, network: NetworkId) -> list[str]:
        """Encrypt a network, wait until no host sends clear text, and return warnings."""
        return await (await self._rollout.get()).encrypt(network)

    def hooks(self) -> Iterator[Hooks]:
        """Answer the other hosts' queries, and repair records that have lost their encryption."""
        cluster = self._cluster

        def network_changed(update: RecordUpdate) -> None:
            if isinstance(update.former, Network) and is_encrypted(update.former):
                cluster.tasks.background(self._restore_encryption, [update.key.id])

        yield Hooks(
            on_record={Kind.NETWORK: network_changed},
            jobs=[PeriodicJob(lambda: self._restore_encryption(cluster.networks))],
            queries=[DeferredHandlers(QUERIES, self._handlers)],
        )

    async def _handlers(self) -> list[Handler]:
        return (await self._rollout.get()).handlers()

    async def _restore_encryption(self, ids: Iterable[NetworkId]) -> None:
        """Encrypt again the records that a plain version has replaced. The lookup tables have ignored that.

        No update outranks an encryption. But an expulsion can withdraw it, and a host that has missed it can
        restore the network after a removal.
        """
        known = self._cluster.networks
        for id_ in [each for each in ids if each in known and is_encrypted(known[each])]:
            await write_encrypted_record(self._cluster, id_)
