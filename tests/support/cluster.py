"""Builds the real Cluster for tests. No other test code calls its constructor."""

import time
from pathlib import Path
from random import Random
from types import SimpleNamespace

from meshd import startup
from meshd.config import Settings
from meshd.core.node import Node, TrustCredentials
from meshd.core.wire.keys import Keyring, RingKey
from meshd.features.hosts.seeds import Seeds
from meshd.model import Address
from meshd.system.agent.clock import Clock
from meshd.system.agent.cluster import Cluster, IoDrivers
from meshd.system.agent.events import EventBus
from tests.support.transport import Unplugged

BOOT = "11111111-2222-3333-4444-555555555555"
RING = Keyring((RingKey(0x3F2A, b"r" * 32),))


def build_cluster(
    *, me, facts, store, disk, kernel, reconciler, now, entropy, secret, key,
    cls=Cluster, keyring=RING, boot_id=BOOT, mark="63636363", incarnation=1, wall_ms=Clock.wall_ms,
    event_time=time.time, wall_offset_s=0.0, operator=b"", transport=None,
):  # fmt: skip
    """Return a Cluster with its features and a real Node, connected as in ``startup.build_daemon``.

    ``facts`` are the host's MemberFacts, ``key`` is its private key and ``now`` is its clock. ``reconciler``
    is called with the cluster and returns its reconciler. The views are filled from ``store``. ``transport``
    is called with the node and the cluster, and returns the gossip driver and the streams.
    """

    def connect(cluster):
        trust = TrustCredentials(
            key, cluster.cluster_id, lambda: (cluster.operator, *cluster.former_operators)
        )
        node = Node(
            me=me, facts=facts, incarnation=incarnation, store=store, keyring=keyring, trust=trust,
            entropy=entropy, rng=Random(1), now=now(), wall_offset_s=wall_offset_s,
        )  # fmt: skip
        if transport is not None:
            return IoDrivers(*transport(node, cluster), reconciler(cluster), None)
        streams = SimpleNamespace(failures={})
        return IoDrivers(Unplugged(node, cluster.on_event, now), streams, reconciler(cluster), None)

    cluster = cls(
        me=me, settings=Settings(), source=Path("/nonexistent/meshd.toml"), store=store, disk=disk,
        clock=Clock(now, wall_ms), events=EventBus(event_time), entropy=entropy,
        boot_id=boot_id, mark=mark, secret=secret, operator=operator, kernel=kernel,
        bound=Address.unpack(facts.address, facts.port), connect=connect,
    )  # fmt: skip
    daemon = startup.assemble_daemon(cluster, Seeds([]), key)
    daemon.features.docker.load().dns_proxies.expected = False  # these hosts have no helper unit
    return with_features(daemon)


def with_features(daemon):
    """Return the daemon's cluster, with the attributes ``features`` and ``api`` for the tests' use."""
    daemon.cluster.features, daemon.cluster.api = daemon.features, daemon.api
    return daemon.cluster
