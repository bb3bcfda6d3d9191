"""The namespace as a whole: its sockets, and what it answers itself."""

import errno

import pytest
import trio
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.changes.ops import DelElement, PutLink, PutNeigh
from meshd.core.plan.elements import build_element
from meshd.core.plan.objects import Link, NeighKey
from meshd.errors import KernelError
from meshd.system.kernel.namespace import Namespace
from meshd.system.kernel.wireguard.tunnel import Wireguard
from tests.kernel.layout import ALIAS, BRIDGE, ENDPOINTS, MARK, NETWORK, ip, mac, make_pair
from tests.kernel.scripted import netlink_sockets, no_sockets


def test_closing_leaves_no_socket(netns, monkeypatch):
    closed, close = [], Wireguard.close
    monkeypatch.setattr(Wireguard, "close", lambda tunnel: closed.append(tunnel) or close(tunnel))
    with netns.call(Namespace) as kernel:
        netns.call(kernel.dump, MARK)
        assert netns.call(kernel.apply, [DelElement(build_element("targets4", b"mh1", bytes(4)))]) == []
        assert netlink_sockets(netns) == 3, "for devices, tables and connections"
        tunnel = netns.call(kernel.wireguard, bytes(32))
    assert (netlink_sockets(netns), closed) == (0, [tunnel])


def test_a_socket_that_cannot_be_opened_is_a_kernel_error(monkeypatch):
    no_sockets(monkeypatch, errno.EMFILE)
    with pytest.raises(KernelError) as refused:
        Namespace()
    assert (refused.value.errno, refused.value.words) == (errno.EMFILE, "Too many open files")


def test_a_dump_shows_a_port_until_it_is_deleted(netns):
    port = Link("mh1", "veth", ALIAS, 1400)
    with netns.call(Namespace) as kernel:
        netns.call(make_pair, kernel, port, "mp1", mac(1), 1400)
        assert list(netns.call(kernel.dump, MARK).ours.links) == ["mh1"]
        assert netns.call(kernel.links_exist, ["mh1", "mh2"]) == {"mh1"}
        netns.call(kernel.delete_link, "mh1")
        assert netns.call(kernel.dump, MARK).ours.links == {}
        with pytest.raises(KernelError):
            netns.call(kernel.delete_link, "lo")


def test_a_cluster_on_another_port_has_its_own_tables_and_sees_the_whole_host(netns):
    netns.run("nft", "add table inet meshd; add table inet meshd-8472")
    with netns.call(Namespace, 8472) as kernel:
        assert [one.port for one in netns.call(kernel.published_elsewhere)] == [4789]
        assert netns.call(kernel.ruleset) == "table inet meshd {\n}\ntable inet meshd-8472 {\n}\n"
        assert netns.call(kernel.local_addresses) == {ip("127.0.0.1"), ip("::1")}


def test_a_device_in_a_container_is_dumped_and_read_by_the_name_that_it_had_here(netns, make_netns):
    name = names.container_device(ENDPOINTS[0])
    netns.run("ip", "-batch", "-", input=f"""
        link add card type veth peer other
        link add eth7 link card type macvlan
        link set eth7 alias {names.container_device_alias(MARK, NETWORK, ENDPOINTS[0])}
    """)  # fmt: skip
    with netns.call(Namespace) as kernel:
        ((key, link),) = netns.call(kernel.dump, MARK).ours.links.items()
        assert key == link.name == "eth7", "here it has the name by which it can be deleted"
    netns.run("ip", "link", "set", "eth7", "netns", make_netns().name)
    with netns.call(Namespace) as kernel:
        assert netns.call(kernel.dump, MARK).ours.links == {name: replace(link, name=name)}
        assert netns.call(kernel.dump, "deadbeef").ours.links == {}
        assert netns.call(kernel.far_end, name).name == "eth7"
        assert netns.call(kernel.far_end, names.container_device(ENDPOINTS[1])) is None


def test_an_event_that_names_our_socket_is_our_own(netns):
    async def told(kernel):
        assert kernel.apply([PutLink(Link(BRIDGE, "bridge", ALIAS, 1400))]) == []
        with kernel.watch(own=True) as watch, trio.fail_after(60):
            assert kernel.apply([PutNeigh(NeighKey(BRIDGE, ip("10.77.0.3")), mac(1))]) == []
            async for event in watch:
                if event.what.startswith("neigh"):
                    break
        return event

    with netns.call(Namespace) as kernel:
        assert netns.call(trio.run, told, kernel).mine


def test_a_dump_has_every_device_in_a_container(netns, make_netns):
    box = make_netns()
    lines = ["link add card type veth peer other"]
    for n, endpoint in enumerate(ENDPOINTS):
        alias = names.container_device_alias(MARK, NETWORK, endpoint)
        lines += [
            f"link add eth{n} link card type macvlan",
            f"link set eth{n} alias {alias} netns {box.name}",
        ]
    netns.run("ip", "-batch", "-", input="\n".join(lines))
    with netns.call(Namespace) as kernel:
        found = netns.call(kernel.dump, MARK).ours.links
    assert all(link.name == name for name, link in found.items())
    assert set(found) == {"mue0e0e0e0", "mue1e1e1e1"}


def test_a_cluster_on_another_port_hears_of_its_own_tables(netns):
    async def told(kernel):
        with kernel.watch() as watch, trio.fail_after(60):
            netns.run("nft", "add table inet meshd-8472")
            while (await anext(watch)).what != "firewall":
                pass

    with netns.call(Namespace, 8472) as kernel:
        netns.call(trio.run, told, kernel)
