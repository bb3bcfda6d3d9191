"""What the fast path's table holds as ports come, change and go, and when it is made anew."""

import errno
import re
import socket
import tracemalloc
from contextlib import closing
from types import SimpleNamespace

import pytest

from meshd.kernel.firewall.fastpath import FastPath
from meshd.kernel.firewall.nft import Firewall
from meshd.kernel.netlink.echoes import Echoes
from meshd.plan.objects import Link, Shortcut
from tests.kernel.scripted import refusal

GATEWAY = b"\2\0\0\0\xff\xff"
TUNNEL = Link("mv1", "vxlan", "", 0)


def port(n, mac=None, sizes=(4, 16), tunnel="mv1"):
    """``sizes``: of its addresses. The host's own port has none."""
    ips = tuple(n.to_bytes(size) for size in sizes)
    return Link(
        f"mh{n}", "veth", "", 0, shortcut=Shortcut(tunnel, GATEWAY, b"\2" + (mac or n).to_bytes(5), ips)
    )


class Host(Firewall):
    """A fast path and its firewall. ``scripts``: how often nft was run."""

    def __init__(self, netns):
        super().__init__(Echoes())
        self.netns, self.scripts = netns, 0
        self.path = FastPath(self, "meshd", self.numbers)

    def numbers(self, names):
        return {name: index for index, name in socket.if_nameindex() if name in names}

    def run(self, script):
        self.scripts += 1
        super().run(script)

    def settle(self, *links, gone=()):
        for name in gone:
            self.path.drop(name)
        for link in links:
            self.path.put(link)
        self.netns.call(self.path.settle)
        return self.held()

    def held(self):
        """Return the hooks and the elements, as nft writes them."""
        listed = self.netns.run("nft", "list", "ruleset").stdout.replace('"', "")
        hooks = re.findall(r"chain (\w+) {\s+type filter hook ingress .*policy accept;([^}]*)}", listed)
        elements = [each for some in re.findall(r"elements = {([^}]*)}", listed) for each in some.split(",")]
        return {" ".join(each.split()) for each in (*map("".join, hooks), *elements)}


@pytest.fixture
def host(netns):
    if netns.run("nft", "-c", "add table netdev probe", check=False).returncode:
        pytest.skip("needs nftables' family netdev")
    netns.run("ip", "-batch", "-", input="link add mh1 type veth peer mh2\nlink add mh3 type veth peer mv1\n")
    with closing(Host(netns)) as made:
        yield made


def of(n, mac=None):
    mac = f"0x2{mac or n:010x}"
    sources = {f"mh{n} . {mac}{kind} . 0x{n} : mv1" for kind in ("0800", "86dd")}
    return {"0x2000000ffff", "mv1 goto brought", f"mh{n} goto sent", mac, f"mv1 . {mac} : mh{n}", *sources}


def test_what_ports_share_comes_with_the_first_and_goes_with_the_last_and_the_table_is_made_once(host):
    own = {"0x2000000ffff", "0x20000000003"}
    assert (host.settle(TUNNEL, gone=["mh9"]), host.scripts) == (set(), 0)
    assert host.settle(port(3, sizes=())) == own
    assert host.settle(TUNNEL, port(1)) == own | of(1)
    assert host.settle(port(2)) == own | of(1) | of(2)
    assert host.settle(gone=["mh1"]) == own | of(2)
    assert host.settle(gone=["mh2"]) == own
    assert host.settle(port(1), gone=["mh3"]) == of(1)
    assert host.settle(port(1, mac=7)) == of(1, mac=7)
    assert host.settle(port(2, mac=7), gone=["mh1"]) == of(2, mac=7)
    host.netns.run("nft", "delete chain netdev meshd_fast mh2")  # as Linux 6.1 does with its device
    assert host.settle(gone=["mh2"]) == set()
    assert host.scripts == 1


def test_ports_of_two_networks_come_and_go_together(host):
    host.netns.run("ip", "link", "add", "mv2", "type", "bridge")
    both = of(1) | {each.replace("mv1", "mv2") for each in of(2)}
    assert host.settle(port(1), port(2, tunnel="mv2")) == both
    assert host.settle(port(3)) == both | of(3)
    host.netns.call(host.path.check, {})
    assert (host.held(), host.scripts) == (set(), 1)


def test_macs_that_come_to_this_host_no_longer_count_as_another_hosts(host):
    host.settle(port(1))
    host.netns.run(
        "nft", "add element netdev meshd_fast asked { 0x20000000002, 0x20000000003, 0x20000000004 }"
    )
    held = host.settle(port(2), port(3))
    assert [each.split()[0] for each in held if "expires" in each] == ["0x20000000004"]


def test_nothing_is_written_for_a_port_that_is_as_it_was_or_lacks_a_device(host):
    host.settle(port(1))
    before = host.netns.call(host.generation)
    host.netns.call(host.path.check, {"mh1": port(1)})
    assert host.settle(port(1), port(9), port(2, tunnel="mv9")) == of(1)
    assert host.netns.call(host.generation) == before


def test_the_table_is_made_anew_after_a_refusal_a_flush_a_new_tunnel_or_a_stop(host):
    host.settle(port(1))
    host.netns.run("nft", "flush ruleset")
    assert host.settle(port(2)) == of(1) | of(2)
    host.netns.call(host.path.check, {"mh2": port(2)})
    assert (host.held(), [*host.path.wanted]) == (of(2), ["mh2"])
    host.netns.run("nft", "flush ruleset")
    host.netns.call(host.path.check, {"mh2": port(2)})
    assert host.held() == of(2)
    host.netns.run("ip", "-batch", "-", input="link set mv1 name old\nlink add mv1 type bridge\n")
    assert host.settle(TUNNEL) == of(2)
    host.netns.call(host.path.clear)
    host.netns.call(host.path.check, {"mh2": port(2)})
    assert host.held() == set()
    assert host.settle(port(2)) == of(2)


def test_a_table_whose_elements_are_refused_is_deleted(host):
    host.commit = lambda messages: [refusal(errno.EOPNOTSUPP)]
    host.settle(port(1))
    assert host.path.refused
    assert host.netns.call(host.tables) == []


def test_thousands_of_ports_are_written_at_once_as_after_a_restart(host):
    host.path = FastPath(host, "meshd", lambda names: dict.fromkeys(names, 1))
    assert len(host.settle(*(port(n, sizes=()) for n in range(3300)))) == 3301


def test_ports_that_came_and_went_take_no_memory():
    willing = SimpleNamespace(run=lambda script: None, commit=lambda messages: [])
    path = FastPath(willing, "meshd", lambda names: dict.fromkeys(names, 1))
    tracemalloc.start()
    try:
        for n in range(30):
            path.put(port(n))
            path.drop(f"mh{n - 1}")
            path.settle()
        keys = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/plan/elements.py")])
    finally:
        tracemalloc.stop()
    assert len(keys.traces) < 30
