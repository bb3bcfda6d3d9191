"""Whose device went with the card that it was on."""

from meshd.core.plan.host.orphans import orphans
from meshd.model import Attachment

ONE, TWO, THREE = (bytes([n]) * 16 for n in (1, 2, 3))


def on(parent, index):
    return Attachment("boot", 5, "/run/netns/a", "eth0", "mu0", "mu0", parent=parent, parent_index=index)


def test_endpoint_is_not_orphaned_while_its_parent_nic_exists():
    attachments = {ONE: on("eth1", 7), TWO: on("eth1", 7), THREE: on("", 0)}
    assert orphans(attachments, attachments, {1: "lo", 7: "eth1"}) == {}
    assert orphans(attachments, attachments, {1: "lo", 7: "lan0"}) == {}, "renamed it is the same card"


def test_endpoint_is_orphaned_if_its_parent_nic_is_deleted_or_recreated():
    attachments = {ONE: on("eth1", 7), TWO: on("eth2", 8), THREE: on("", 0)}
    found = orphans([bytes(16), ONE, THREE], attachments, {1: "lo"})
    assert list(found) == [ONE]
    assert found[ONE].startswith("its parent eth1 disappeared; the container's")
    found = orphans(attachments, attachments, {1: "lo", 8: "eth2", 9: "eth1"})
    assert list(found) == [ONE]
    assert found[ONE].startswith("its parent eth1 disappeared and has reappeared; the container's")
