"""A host in memory with a fake LAN, for macvlan and ipvlan networks."""

import ipaddress

import msgspec

from meshd.core.plan.host.parents import ParentInterface, unsupported_device_error
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.model import text_ip
from meshd.system.kernel.devices.lan import LanDeviceSpec
from tests.support.cluster import BOOT
from tests.support.world import World

ETH = ParentInterface("eth0", index=2, mtu=1500, mac=b"\x02ether", addresses=("10.44.0.1/24",))
STRANGER = bytes.fromhex("025566778899")
OTHERS = ((1, ETH.mac), (3, STRANGER), (4, STRANGER))  # this host's own address among them


class FakeLan:
    """``devices``: what can be a parent; ``held``: packed address -> MAC of whoever answers on the LAN."""

    def __init__(self, cluster):
        self.cluster, self.devices, self.held = cluster, {"eth0": ETH}, {}
        self.asked, self.kinds, self.refuse = [], {"macvlan", "ipvlan", "vlan"}, None
        self.upper = None  # another program's device on the parent

    def parent(self, name):
        return self.devices.get(name or "eth0", ParentInterface(name or "eth0", missing=True))

    def dependent(self, index):
        return self.upper

    ipvlan_on = dependent

    def supports(self, kind):
        return kind in self.kinds

    def make_container_device(self, container_device: LanDeviceSpec):
        assert container_device.name in self.cluster.reconciler.being_made, (
            "the reconciler would take it for stale"
        )
        if self.refuse:
            raise self.refuse
        self.cluster.kernel.links[container_device.name] = container_device

    def make_vlan(self, name, parent, number, alias):
        if "vlan" not in self.kinds:
            raise unsupported_device_error("vlan")
        self.devices[name] = msgspec.structs.replace(ETH, name=name, index=number, addresses=())
        self.cluster.kernel.links[name] = alias
        return number

    def vlans(self, mark):
        return {name: alias for name, alias in self.cluster.kernel.links.items() if "." in name}

    def ask(self, index, ips):
        self.asked += [text_ip(ip) for ip in ips]
        return {}

    def answers(self, index, ips):
        return {ip: self.held[ip] for ip in ips if ip in self.held}

    def forget(self, index, ips):
        pass


def lab():
    (cluster,) = World().hosts
    cluster.kernel.lan = FakeLan(cluster)
    return cluster


def ask(network="yard", cookie=5, **more):
    return AttachRequest(network, Netns(cookie, BOOT), **more)


async def make(cluster, driver="macvlan", **more):
    told = {"subnets": ("10.44.0.0/24",), "gateways": ("10.44.0.254",)} | more
    if driver in LAN_DRIVERS:
        told.setdefault("ip_range", told["subnets"])
    return await networks.create_network(cluster, NetworkRequest("yard", driver, **told))


def packed(text):
    return ipaddress.ip_address(text).packed
