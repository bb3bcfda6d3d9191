import pytest
import trio

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Unavailable
from meshd.features.guests.attach import GuestRequest, attach_guest, check_request
from meshd.features.networks import networks
from meshd.system.agent.reports import ForeignDevicesChanged
from meshd.system.kernel.devices.taps import ConnectedTap, Tap, TapActivity
from tests.support.world import World


class FakeTaps:
    def __init__(self):
        self.checked, self.gone = set(), set()

    def activity(self, tap):
        return TapActivity(is_open=True, frames=0)

    def connect(self, endpoint, tap, admitted):
        self.checked.add(tap.name)
        return None if tap.name in self.gone else ConnectedTap(tap, is_open=True)


@pytest.fixture
async def host(nursery):
    """A host with 20 guests, each of whose attaches has checked only its own tap."""
    world = World()
    world.nursery = nursery
    (host,) = world.hosts
    taps = host.kernel.taps = FakeTaps()
    ctx = host.features.guests.part.get()
    network = await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    for number in range(1, 21):
        tap = Tap(number, f"tap{number}")
        checked = await check_request(GuestRequest("blue", tap.name, f"52:54:00:00:00:{number:02x}"), network)
        await attach_guest(ctx.endpoint_ctx, ctx.keeper, tap, network, checked)
        await trio.sleep(1)
        assert taps.checked == {tap.name}
        taps.checked.clear()
    return host


async def test_attach_and_device_event_check_only_their_own_guest(host, autojump_clock):
    host.kernel.taps.gone.add("tap7")
    for device in ("tap7", "other"):
        host.hooks.on_event(ForeignDevicesChanged(device))
    await trio.sleep(1)
    assert (host.kernel.taps.checked, len(host.endpoints)) == ({"tap7"}, 19)


async def test_all_guests_are_checked_although_the_disk_is_full(host, autojump_clock, monkeypatch):
    async def refuse(*_):
        raise Unavailable("the disk is full")

    monkeypatch.setattr(host.writer, "commit", refuse)
    host.kernel.taps.gone |= {f"tap{number}" for number in range(1, 21)}
    host.hooks.on_event(ForeignDevicesChanged())
    await trio.sleep(1)
    assert len(host.kernel.taps.checked) == 20
