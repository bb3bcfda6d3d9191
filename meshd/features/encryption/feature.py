"""The hooks for encrypting a network in use."""

from collections.abc import Iterator
from functools import partial

from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.features.base import Feature, LazyPart
from meshd.features.encryption import rules, tunneltest
from meshd.features.encryption.rollout import CONFIRM, EncryptionRollout
from meshd.features.hosts.narrowpaths import PathMtuAdjuster
from meshd.features.networks.update import write_encrypted_record
from meshd.model import Kind, NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, RecordUpdate
from meshd.system.agent.rollout import Rollout


class EncryptionFeature(Feature):
    """Encrypts networks in use, and keeps them encrypted."""

    def __init__(self, cluster: Cluster, served: ServiceIndex, narrow_paths: PathMtuAdjuster) -> None:
        self._cluster = cluster
        # The ruleset is not lazy, so that a start deletes the table that a crash has left.
        self._rules = rules.create_ruleset()
        self._rollout = LazyPart(
            cluster, partial(EncryptionRollout, cluster, served, narrow_paths, self._rules), {}
        )

    async def check(self, network: NetworkId) -> None:
        """Raise Unavailable unless all hosts that use a network could encrypt it."""
        await self._rollout.get().check(network)

    async def encrypt(self, network: NetworkId, rollout: Rollout) -> None:
        """Encrypt a network. ``rollout`` notes the hosts that do not use it, and have not confirmed."""
        await self._rollout.get().encrypt(network, rollout)

    def hooks(self) -> Iterator[Hooks]:
        """Answer the other hosts' queries, and repair records that have lost their encryption."""
        yield Hooks(
            on_record={Kind.NETWORK: self._network_changed},
            queries=[
                tunneltest.BEGIN.make_handler(lambda test: self._rollout.get().tester.begin(test)),
                tunneltest.PROBE.make_handler(lambda test: self._rollout.get().tester.probe(test)),
                tunneltest.END.make_handler(lambda id_: self._rollout.get().tester.end(id_)),
                CONFIRM.make_handler(lambda network: self._rollout.get().confirm_here(network)),
            ],
            rulesets=[self._rules],
        )

    def _network_changed(self, update: RecordUpdate) -> None:
        """Encrypt a record again if a plain version has replaced it. The lookup tables have ignored that.

        No update outranks an encryption. But an expulsion can withdraw it, and a host that has missed it can
        restore the network after a removal.
        """
        network = self._cluster.networks.get(update.key.id)
        if network is not None and is_encrypted(network):
            self._cluster.tasks.background(write_encrypted_record, self._cluster, update.key.id)
