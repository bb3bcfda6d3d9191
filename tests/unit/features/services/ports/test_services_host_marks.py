"""A host with an endpoint of its own marks containers' packets without waiting for the periodic check.

Real packets: tests/lab/services/test_lab_strict_hosts.py.
"""

from types import SimpleNamespace

import pytest
from trio.testing import wait_all_tasks_blocked

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints.hostattach import HostAttachRequest, attach_host
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from tests.support.world import World, attach

REVERSE_PATH = {"fib": {"result": "oif", "flags": ["saddr", "mark", "iif"]}}


class StrictTable:
    chains = ("prerouting",)

    def rules(self, _chain):
        return [{"expr": [{"match": {"op": "==", "left": REVERSE_PATH, "right": False}}, {"drop": None}]}]


def behind_strict_firewall(host):
    host.kernel.openings.firewalls = lambda: SimpleNamespace(on=lambda _hook: {StrictTable(): []})
    return host


async def join(host, network, *, host_access=False):
    await create_network(host, NetworkRequest(network, host_access=host_access))
    if host_access:
        await attach(host, AttachRequest(network, Netns(1), ifname=network))
    else:
        await attach_host(host.features.endpoints.ctx, HostAttachRequest(network))


async def marked_bridges(host):
    await wait_all_tasks_blocked()
    return sum(each.set == "bridges" for each in host.features.services.ports.host_access.ruleset.wanted())


@pytest.mark.parametrize("host_access", [False, True])
async def test_each_network_is_marked_when_the_host_gets_its_address(nursery, host_access):
    world = World()
    world.nursery = nursery
    host = behind_strict_firewall(world.hosts[0])
    for count, network in enumerate(("blue", "red"), 1):
        await join(host, network, host_access=host_access)
        assert await marked_bridges(host) == count


async def test_the_marks_return_when_the_daemon_starts(nursery):
    world = World()
    await join(world.hosts[0], "blue")
    host = behind_strict_firewall(world.restart(world.hosts[0]))
    world.nursery = nursery
    await host.features.services.ports.host_access.start()
    assert await marked_bridges(host) == 1
