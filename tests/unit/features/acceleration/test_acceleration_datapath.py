"""The programs stop when their maps may be wrong, and never encapsulate past an IPsec policy."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from meshd.core.plan.desired import desired_state_by_network
from meshd.errors import KernelError
from meshd.features.acceleration import datapath, filters, ipsec, underlay
from meshd.system.agent.reconcile.bypass import WrittenKernelState
from tests.plan_world import A, blue_on_two_hosts


class Host:
    """Stands for the maps, the devices and the IPsec policies, and notes a write that lets packets skip IPsec."""

    def __init__(self):
        self.entries, self.underlay = {}, None
        self.full = self.has_ipsec = self.leaked = False

    def update(self, changes):
        self.entries = {address: to for address, to in (self.entries | changes).items() if to}
        self.leaked |= self.has_ipsec and self.encapsulates()
        return {address: KernelError("it is full") for address, to in changes.items() if to and self.full}

    def set_underlay(self, wanted):
        self.underlay = wanted

    def sample_udp(self, on):
        pass

    def set_tcp_tracked(self, tracked):
        pass

    def encapsulates(self):
        return bool(self.entries and self.underlay)

    def program(self, role):
        return 0

    def index_of(self, name):
        return sum(name.encode())

    def close(self):
        pass


@pytest.fixture
def rig(monkeypatch):
    """A host, its running data path, and a function that compares."""
    host, world = Host(), blue_on_two_hosts()
    world.hosts[A] = replace(world.hosts[A], nic="eth0")
    monkeypatch.setattr(datapath, "Netlink", lambda: host)
    monkeypatch.setattr(ipsec, "has_policies", lambda: host.has_ipsec)
    monkeypatch.setattr(underlay, "why_nic_unsupported", lambda _: "")
    monkeypatch.setattr(filters, "read_ingress_state", lambda *_: filters.Seen(attached=False, foreign=False))
    monkeypatch.setattr(underlay, "vxlan_source_port_range", lambda *_: (40000, 40009))
    monkeypatch.setattr(filters, "qdiscs_by_device", lambda _: {})
    for name in ("attach", "detach"):
        monkeypatch.setattr(filters, name, lambda *_: None)
    path = datapath.Datapath(host, 4789)

    def compare():
        path.after_comparison(
            WrittenKernelState(world.view(), desired_state_by_network(world.view()), list, set())
        )

    compare()
    assert host.encapsulates()
    return host, path, compare


def test_an_error_stops_the_programs_and_the_recovery_respects_a_new_ipsec_policy(rig):
    host, path, compare = rig
    host.full = True
    compare()
    assert (host.entries, "it is full" in path.report.problem) == ({}, True)
    host.full, host.has_ipsec = False, True
    compare()
    assert (len(host.entries), host.leaked) == (2, False)
    assert path.report == datapath.DatapathStatus(kernel_tunnel=datapath.IPSEC)


def test_a_deleted_filter_is_missing_unless_its_device_is_gone_too(rig, monkeypatch):
    host, path, _ = rig
    devices = {host.index_of("eth0"): SimpleNamespace(name="eth0")}
    monkeypatch.setattr(datapath.linkdump, "read_device", lambda _link, _name, index: devices.get(index))
    assert [each.what for each in path.missing()] == ["filter dev eth0 ingress pref 65000 (acceleration)"]
    monkeypatch.setattr(filters, "read_ingress_state", lambda *_: filters.Seen(attached=True, foreign=False))
    assert path.missing() == []


def test_a_hold_outlasts_a_comparison_that_has_not_seen_the_policy(rig):
    host, path, compare = rig
    path.suspend_encapsulation()
    assert not host.encapsulates()
    compare()
    assert not host.encapsulates()
    path.resume_encapsulation()
    assert host.encapsulates()


def test_closing_empties_the_map_at_once(rig):
    host, path, _ = rig
    path.close()
    assert host.entries == {}
