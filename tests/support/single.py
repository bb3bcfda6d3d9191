"""The ``cluster`` fixture: one real Cluster with a journal on disk and running tasks, but no peers or kernel."""

import os

import pytest
import trio
import trio.testing

from meshd.core.state.store import Store
from meshd.core.wire.keys import Keyring, RingKey
from meshd.features.hosts.ringkeys import KeyringFile
from meshd.model import (
    Address,
    HostFacts,
    MemberFacts,
    Subnet,
)
from meshd.system.agent.diskwriter import DiskWriter
from meshd.system.storage.journal import Journal
from tests.support.cluster import build_cluster
from tests.support.kernel import FakeKernel, FakeReconciler

ME, PEER, OTHER = b"m" * 16, b"p" * 16, b"o" * 16
FACTS = HostFacts("h", Address("192.0.2.1", 1).packed, 4789, 1500)


@pytest.fixture
async def cluster(tmp_path, nursery, autojump_clock):
    journal = Journal(tmp_path)
    journal.load()
    disk, store = DiskWriter(journal), Store(b"secret")
    made = build_cluster(
        me=ME, facts=MemberFacts("h", Address("192.0.2.1", 1).packed, 7947, b"s" * 16), key=b"s" * 32,
        secret=b"secret", keyring=Keyring((RingKey(1, b"k" * 32),)), boot_id="b", mark="m", store=store, disk=disk,
        kernel=FakeKernel(set()), reconciler=FakeReconciler, now=trio.current_time, entropy=os.urandom,
    )  # fmt: skip
    made.features.hosts.ring_file = KeyringFile(str(tmp_path), made.node.sealer.keyring)
    made.journal = journal
    made.tasks.start(nursery)
    nursery.start_soon(disk.run, store.everything)
    await made.features.hosts.own_record.publish(FACTS)
    yield made
    nursery.cancel_scope.cancel()


SUBNET = Subnet("10.1.0.0/24", "10.1.0.1")
