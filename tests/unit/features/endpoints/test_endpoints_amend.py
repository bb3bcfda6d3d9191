"""What may change of an endpoint while it lives: names, namespace and published ports."""

import pytest
import trio
from msgspec.structs import replace

from meshd.core.plan.changes.ops import DelElement, DelLink, PutElement, SetFirewall
from meshd.core.plan.elements import build_element
from meshd.core.plan.publish import PublishedPortRange
from meshd.errors import Conflict, KernelError, NotFound
from meshd.features.endpoints import amend
from meshd.features.endpoints.amend import replace_published_ports, update_endpoint_record
from meshd.features.endpoints.detach import detach
from meshd.model import Kind
from meshd.system.kernel.host.sockets import Listener
from tests.support.attaching import ask, made
from tests.support.kernel import REFUSED_BY_KERNEL
from tests.support.world import World, attach
from tests.unit.interleave import after, before, waits_for

WEB = b"w" * 16
OLD, NEW = (
    (PublishedPortRange.parse("80:80"),),
    (PublishedPortRange.parse("80:80"), PublishedPortRange.parse("443:443")),
)


async def rename(host, id_, name, aliases):
    await update_endpoint_record(host, id_, lambda endpoint: replace(endpoint, name=name, aliases=aliases))


@pytest.fixture
async def host():
    """The first of two hosts, with an endpoint that publishes port 80."""
    host, _ = World(2).hosts
    await made(host)
    entropy, host.entropy = host.entropy, lambda size: WEB
    await attach(host, ask(name="web", published=("80:80",)))
    host.entropy = entropy
    return host


async def test_a_change_is_the_next_version_of_the_record_on_all_hosts(host):
    was = host.store.get(Kind.ENDPOINT, WEB)
    assert await waits_for(host.locks.endpoint_lock(WEB), rename, host, WEB, "shop", ("www",))
    body, version = replace(was.body, name="shop", aliases=("www",)), was.version._replace(counter=1)
    assert host.world.hosts[1].store.get(Kind.ENDPOINT, WEB) == replace(
        was, version=version, body=body, seq=2
    )


async def test_the_namespace_is_noted_in_the_attachment_alone(host):
    was = host.store.get(Kind.ATTACHMENT, WEB)
    await amend.update_attachment(host, WEB, netns_path="docker:a")
    body, version = replace(was.body, netns_path="docker:a"), was.version._replace(counter=1)
    assert host.disk.batches[-1] == [replace(was, version=version, body=body)]


async def test_what_changes_nothing_writes_nothing(host):
    host.disk.batches.clear()
    await rename(host, WEB, "web", ())
    await amend.update_attachment(host, WEB, netns_path="/run/netns/7")
    await amend.update_attachment(host, b"?" * 16, netns_path="/run/netns/7")
    await replace_published_ports(host, host.features.services.served, WEB, OLD)
    assert host.disk.batches == []


async def test_only_a_live_endpoint_of_this_host_is_changed(host):
    with pytest.raises(NotFound):
        await rename(host.world.hosts[1], WEB, "shop", ())
    await detach(host.features.endpoints.ctx, WEB)
    with pytest.raises(NotFound):
        await replace_published_ports(host, host.features.services.served, WEB, NEW)


async def test_an_endpoints_own_ports_are_not_in_its_way_and_the_firewall_is_waited_for(host):
    programmed = []
    before(host.reconciler, "settled", lambda: programmed.append(host.endpoints[WEB].published))
    await replace_published_ports(host, host.features.services.served, WEB, NEW)
    assert programmed == [("80:80/tcp", "443:443/tcp")]


@pytest.mark.parametrize("holder", ["socket", "endpoint"])
async def test_none_is_published_where_one_port_is_taken(host, holder):
    if holder == "socket":
        host.kernel.sockets = [Listener(6, (4,), None, 443, 0)]
    else:
        await attach(host, ask(cookie=8, published=("443:443",)))
    with pytest.raises(Conflict, match=f"port 443/tcp .* {holder}"):
        await replace_published_ports(host, host.features.services.served, WEB, NEW)
    assert host.endpoints[WEB].published == ()


@pytest.mark.parametrize(
    "op", [SetFirewall(""), PutElement(build_element("everywhere4", b"\6", b"\0P"), b"")]
)
async def test_ports_that_the_firewall_refuses_are_taken_back_also_when_the_caller_has_gone(host, op):
    host.reconciler.refused = {DelLink("mh00000000"): REFUSED_BY_KERNEL, op: REFUSED_BY_KERNEL}
    await replace_published_ports(host, host.features.services.served, WEB, ())

    def goes():
        caller.cancel()
        before(host.writer, "commit", trio.lowlevel.checkpoint)

    after(host.reconciler, "settled", goes)
    with trio.CancelScope() as caller, pytest.raises(KernelError):
        await replace_published_ports(host, host.features.services.served, WEB, NEW)
    assert host.endpoints[WEB].published == ()


@pytest.mark.parametrize(
    "op",
    [
        DelElement(build_element("everywhere4", b"\6", b"\0P")),
        PutElement(build_element("forwarding", b"mh00000000", bytes(6)), b""),
    ],
)
async def test_other_refusals_of_the_kernel_keep_no_port_from_being_published(host, op):
    host.reconciler.refused = {op: REFUSED_BY_KERNEL}
    await replace_published_ports(host, host.features.services.served, WEB, NEW)
    assert host.endpoints[WEB].published == ("80:80/tcp", "443:443/tcp")
