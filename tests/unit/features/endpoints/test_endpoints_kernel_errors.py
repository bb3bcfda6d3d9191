"""Which of the kernel's refusals end an attach, and how they are explained."""

import errno

import pytest

from meshd.core.plan import names
from meshd.core.plan.changes.ops import DelLink, PutAddr, PutElement, PutFdb, PutLink, SetFirewall
from meshd.core.plan.elements import build_element
from meshd.core.plan.objects import Addr, FdbKey, FdbTarget, Link
from meshd.errors import Conflict, KernelError
from meshd.features.endpoints.attach import delete_leftover_interface
from meshd.features.endpoints.kernel_errors import failed_ops_of_endpoint
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.system.kernel.devices.links import VethPeerSpec
from tests.support.attaching import ask, made
from tests.support.cluster import BOOT
from tests.support.kernel import REFUSED_BY_KERNEL
from tests.support.world import World, attach
from tests.unit.interleave import after

MINE, BRIDGE, VXLAN = names.veth(b"e" * 16), names.bridge(b"n" * 16), names.vxlan(b"n" * 16)
INSIDE = AttachRequest("blue", Netns(7, BOOT, "/run/netns/web", pid=4711))


@pytest.fixture
async def host():
    (host,) = World().hosts
    host.entropy = lambda size: b"n" * size
    await made(host)
    host.entropy = lambda size: b"e" * size
    return host


def link(name):
    return PutLink(Link(name, "bridge", "", 1450))


@pytest.mark.parametrize(
    ("op", "needed"),
    [
        (link(MINE), True),
        (link(BRIDGE), True),
        (link(VXLAN), True),
        (link("mh00000000"), False),
        (DelLink(MINE), False),
        (PutAddr(Addr(BRIDGE, bytes(4), 24)), True),
        (PutFdb(FdbKey(MINE, bytes(6), "master"), FdbTarget(local=True)), True),
        (PutFdb(FdbKey(VXLAN, bytes(6), "self"), FdbTarget(dst=bytes(4))), False),
        (SetFirewall(""), True),
        (PutElement(build_element("everywhere4", b"\6", b"\0P"), b""), True),
        (PutElement(build_element("forwarding", MINE.encode(), bytes(6)), b""), True),
        (PutElement(build_element("forwarding", b"mh00000000", bytes(6)), b""), False),
    ],
)
async def test_only_what_an_endpoint_needs_on_this_host_counts(host, op, needed):
    found = await attach(host, ask())
    host.reconciler.refused = {link("mo00000000"): REFUSED_BY_KERNEL, op: REFUSED_BY_KERNEL}
    assert [*failed_ops_of_endpoint(host.reconciler, found.network, found.attachment)] == [
        (op, REFUSED_BY_KERNEL)
    ] * needed


@pytest.mark.parametrize(
    ("op", "number", "hint"),
    [
        (link(BRIDGE), errno.EEXIST, ""),
        (link(BRIDGE), errno.EACCES, ""),
        (PutAddr(Addr(BRIDGE, bytes(16), 64)), errno.ENOMEM, ""),
        (link(MINE), errno.EEXIST, "rename the stranger"),
    ],
)
async def test_what_has_no_better_explanation_is_passed_on_as_it_is(host, op, number, hint):
    host.reconciler.refused = {op: (error := KernelError("device", hint, errno=number))}
    with pytest.raises(KernelError) as caught:
        await attach(host, INSIDE)
    assert caught.value is error


async def test_what_is_in_the_way_of_a_vxlan_device_is_named(host):
    host.reconciler.refused = {link(VXLAN): KernelError("device", errno=errno.EADDRINUSE)}
    with pytest.raises(Conflict, match="UDP port 4789, which VXLAN needs, is in use"):
        await attach(host, INSIDE)


async def test_an_attach_deletes_the_interface_that_a_killed_daemon_left_and_tries_again(host):
    host.kernel.links["mh0badf00d"] = VethPeerSpec("eth0", b"", 1450, 4711)
    host.kernel.fail_create = KernelError("device", errno=errno.EEXIST)
    after(host.reconciler, "in_kernel_thread", lambda: setattr(host.kernel, "fail_create", None))
    await attach(host, INSIDE)
    assert [*host.kernel.links] == [MINE]


async def test_an_attach_tries_again_only_once(host):
    host.kernel.links["mh0badf00d"] = VethPeerSpec("eth0", b"", 1450, 4711)
    host.kernel.fail_create = host.kernel.fail_delete = KernelError("device", errno=errno.EEXIST)
    with pytest.raises(Conflict, match="/run/netns/web already has an interface eth0"):
        await attach(host, INSIDE)
    assert (host.reconciler.settles, host.endpoints) == (2, {})


async def test_all_strays_are_deleted_and_no_endpoints_link(host):
    await attach(host, INSIDE)
    host.kernel.links |= dict.fromkeys(("mh00000001", "mh00000002"), VethPeerSpec("eth0", b"", 1450, 4711))
    assert [await delete_leftover_interface(host, 4711, "eth0") for _ in range(2)] == [
        True,
        False,
    ]
    assert [*host.kernel.links] == [MINE]
