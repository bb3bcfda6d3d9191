"""The single rules of devices on a LAN and of their parents, also for kinds that this kernel lacks."""

import errno

import pytest

from meshd.core.plan import names
from meshd.core.plan.host.parents import ParentInterface
from meshd.errors import Unavailable
from meshd.system.kernel.devices import lanlinks
from meshd.system.kernel.devices.containers import ContainerDevices
from meshd.system.kernel.devices.lan import LanDevices, LanDeviceSpec
from meshd.system.kernel.devices.linkwrite import NO_LINK_LOCAL
from meshd.system.kernel.rtnetlink import addresses
from tests.kernel.inplace import GETLINK, GETNEIGH, NEWLINK, NEWNEIGH, nic, refusal
from tests.kernel.layout import ALIAS, ENDPOINTS, MARK, NETWORK, ip

DEVICE = LanDeviceSpec(
    "mu0", "macvlan", "vepa", names.container_device_alias(MARK, NETWORK, ENDPOINTS[0]), 5, 1400, b"\2" * 6
)


@pytest.fixture
def lan(here):
    here.ip(nic("eth0", 5))
    here.containers = ContainerDevices(here.link)
    return LanDevices(here.link, here.containers)


def test_a_new_device_is_looked_for_in_containers_though_there_were_none(here, lan):
    here.containers.search()
    lan.make_container_device(DEVICE)
    made = lan.parent("mu0")
    assert (made.up, made.mtu, made.mac, len(here.link.sent)) == (False, 1400, DEVICE.mac, 1)
    here.ip(f"link set mu0 netns {here.another().path}")
    assert [seen.name for seen in here.containers.search()] == ["mu0"]


def test_a_vlan_is_made_up_and_ours_are_listed(here, lan):
    here.link.kinds = {"eth0.9": "vlan", "eth0.8": "vlan"}
    here.sysctl("ipv6/conf/default/addr_gen_mode", 0)
    index = lan.make_vlan("eth0.9", 5, 9, ALIAS)
    assert here.link.sent[0][0] == lanlinks.pack_new_vlan("eth0.9", 5, 9)
    lan.make_vlan("eth0.8", 5, 8, names.ownership_alias("feedbeef", NETWORK))
    lan.make_container_device(DEVICE)
    made = here.devices()["eth0.9"]
    assert (made["ifindex"], "UP" in made["flags"], made["inet6_addr_gen_mode"]) == (index, True, "none")
    assert lan.vlans(MARK) == {"eth0.9": ALIAS}


@pytest.mark.parametrize("number", [errno.EAFNOSUPPORT, errno.EOPNOTSUPP])
def test_a_device_is_made_and_marked_without_ipv6_too(here, lan, number):
    here.link.refuse(NEWLINK, number, NO_LINK_LOCAL)
    lan.make_container_device(DEVICE)
    assert lan.parent("mu0").alias == DEVICE.alias


@pytest.mark.parametrize(
    ("kind", "after", "number"),
    [
        (NEWLINK, 0, errno.EINVAL),
        (NEWLINK, 1, errno.EOPNOTSUPP),
        (NEWLINK, 2, errno.EINVAL),
        (GETLINK, 0, errno.EIO),
    ],
)
def test_a_refusal_of_any_step_leaves_no_device(here, lan, kind, after, number):
    here.link.refuse(kind, number, after=after, times=1)
    assert refusal(lan.make_container_device, DEVICE) == (number, "macvlan device mu0: no")
    assert lan.parent("mu0") == ParentInterface("mu0", missing=True)


def test_a_device_that_was_there_before_is_not_deleted(lan):
    lan.make_container_device(DEVICE)
    assert refusal(lan.make_container_device, DEVICE)[0] == errno.EEXIST
    assert not lan.parent("mu0").missing


def test_a_kind_that_the_kernel_does_not_know_is_a_missing_feature(here, lan):
    assert lan.supports("macvlan")
    here.link.refuse(NEWLINK, errno.EOPNOTSUPP, b"macvlan")
    assert not lan.supports("macvlan")
    with pytest.raises(Unavailable, match="CONFIG_MACVLAN"):
        lan.make_container_device(DEVICE)


@pytest.mark.parametrize(
    ("flags", "solicits"),
    [((), "no"), ((0x48,), "no"), ((0x48, 0x40), "soon"), ((0x04,), "soon"), ((0x40, 0x80), "yes")],
    ids=["none", "duplicate", "tentative", "optimistic", "unique"],
)
def test_only_a_parents_own_ipv6_link_local_address_lets_it_solicit(here, monkeypatch, flags, solicits):
    held = [(1, "169.254.0.1", 253, 0), (1, "fd01::1", 0, 0), (6, "fe80::6", 253, 0)]
    held += [(1, "fe80::1", 253, each) for each in flags]
    told = [
        addresses.AddressInfo(index, ip(text), 16, scope, each, None) for index, text, scope, each in held
    ]
    monkeypatch.setattr(addresses, "read", lambda _link: told)
    parent = LanDevices(here.link, None).parent("lo")
    assert (parent.solicits, parent.addresses) == (
        solicits,
        ("169.254.0.1/16", "fd01::1/16", *["fe80::1/16"] * len(flags)),
    )


def test_a_default_route_that_names_no_device_is_passed_over(here, lan):
    here.sysctl("ipv4/nexthop_compat_mode", 0)
    here.ip(
        nic("eth1", 6),
        "nexthop add id 7 dev eth0",
        "route add default nhid 7",
        "route add 10.4.0.0/16 dev eth0",
    )
    here.ip("route add ::/0 dev eth0 metric 9", "route add ::/0 dev eth1 metric 8")
    assert lan.parent(None).name == "eth1"
    here.ip("route add default metric 20 nexthop dev eth0 nexthop dev eth1")
    assert lan.parent(None).name == "eth0"


def test_asking_forgets_earlier_answers_except_fixed_ones(here, lan):
    states = {
        "10.1.0.1": "permanent",
        "10.1.0.2": "noarp",
        "10.1.0.3": "reachable",
        "10.1.0.4": "delay",
        "10.1.0.5": "probe",
        "fd01::4": "stale",
    }
    here.sysctl("ipv4/neigh/eth0/retrans_time_ms", 600_000)
    here.ip(
        "addr add 10.1.0.100/24 dev eth0",
        *(f"neigh add {to} lladdr 02:00:00:00:00:40 dev eth0 nud {state}" for to, state in states.items()),
        "neigh add 10.1.0.8 lladdr 00:00:00:00:00:00 dev eth0 nud stale",
    )
    ips, mac = [*map(ip, ["10.1.0.9", "10.1.0.8", *states])], bytes.fromhex("020000000040")
    assert lan.answers(5, ips) == dict.fromkeys(ips[2:], mac)
    assert lan.ask(5, ips) == lan.answers(5, ips) == dict.fromkeys(ips[2:4], mac)
    assert len(here.ip("neigh show nud incomplete nud failed")) == 6
    lan.forget(5, ips)
    assert (here.ip("neigh show nud incomplete"), [*lan.answers(5, ips)]) == ([], ips[2:4])


@pytest.mark.parametrize(
    ("kind", "what"),
    [(NEWNEIGH, "probing the LAN for an address conflict"), (GETNEIGH, "reading neighbours")],
)
def test_an_address_that_cannot_be_asked_for_does_not_look_free(here, lan, kind, what):
    here.link.refuse(kind, errno.ENOBUFS, after=1)
    assert refusal(lan.ask, 5, [ip("10.1.0.1"), ip("10.1.0.2")]) == (errno.ENOBUFS, f"{what}: no")
