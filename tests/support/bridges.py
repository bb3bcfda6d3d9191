"""A host in memory with NICs that can be moved into a bridge."""

from types import SimpleNamespace

import msgspec
import pytest
import trio

from meshd.core.plan import names
from meshd.core.plan.host.bridges import DeviceConfiguration, Nic
from meshd.errors import KernelError
from meshd.features.bridges import bridges, managers, ports
from meshd.features.bridges import keeper as bridgekeep
from meshd.features.bridges.bridges import BridgeRequest
from meshd.features.bridges.ports import PortRequest
from meshd.system.agent.alarms import ActiveAlarms
from tests.support.world import World

ETH_MAC, OTHER_MAC = bytes.fromhex("0200000000e0"), bytes.fromhex("0200000000e1")
REFUSED = KernelError("eth0 could not become a port: the change was rolled back", errno=16)


@pytest.fixture(autouse=True)
def boottime(monkeypatch):
    """Time since the boot goes with the test's."""
    for module in (bridges, ports, bridgekeep):
        monkeypatch.setattr(
            module, "boottime_ms", lambda: 1_000_000 + round(trio.current_time() * 1000) % 10**9
        )


@pytest.fixture(autouse=True)
def no_managers(monkeypatch, tmp_path):
    """Managers' files are the test's, and are read in the loop: its clock would jump while a thread reads."""

    async def inline(function, *args):
        await trio.lowlevel.checkpoint()
        return function(*args)

    monkeypatch.setattr(managers, "ROOT", tmp_path)
    monkeypatch.setattr(bridges, "trio", SimpleNamespace(to_thread=SimpleNamespace(run_sync=inline)))


def recorded(cluster, name):
    return next((id_, bridge) for id_, bridge in cluster.bridges.items() if bridge.name == name)


class Site:
    def __init__(self, nursery):
        self.world = World()
        self.world.nursery = nursery
        self.cluster = self.world.hosts[0]
        self.kernel = self.cluster.kernel.bridging
        self.kernel.nics = {
            "eth0": Nic("eth0", index=2, up=True, mac=ETH_MAC),
            "eth1": Nic("eth1", index=3, up=True, mac=OTHER_MAC),
        }
        self.kernel.on = {2: DeviceConfiguration(b"", 3), 9: DeviceConfiguration()}

    async def bridge(self, name="br0"):
        await bridges.create(self.cluster, BridgeRequest(name))
        bridge_id, bridge = recorded(self.cluster, name)
        alias = names.lan_bridge_alias(self.cluster.mark, bridge_id)
        self.kernel.nics[name] = Nic(name, index=9, kind="bridge", alias=alias, up=True, mac=bridge.mac)
        return bridge_id

    async def add(self, nic="eth0", bridge="br0", within=60.0):
        return await ports.add(self.cluster, PortRequest(bridge, nic, within))

    def restarted(self, boot=None):
        """Another daemon with the same disk."""
        other = self.world.hosts[0]
        other.alarms = ActiveAlarms(other.events.publish)
        if boot:
            other.boot_id = boot

    @property
    def ports(self):
        return [(p.name, bool(p.deadline_ms)) for b in self.cluster.bridges.values() for p in b.ports]

    def master(self, nic="eth0"):
        return self.kernel.nics[nic].master

    def change(self, name, **fields):
        self.kernel.nics[name] = msgspec.structs.replace(self.kernel.nics[name], **fields)

    def reverted(self):
        events = self.cluster.events.recent()
        return [event["why"] for event in events if event["kind"] == "bridge-port-reverted"]


@pytest.fixture
async def site(nursery, autojump_clock):
    made = Site(nursery)
    await made.bridge()
    return made
