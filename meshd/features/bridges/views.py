"""The API's JSON types for LAN bridges, and the functions that fill them in."""

import msgspec

from meshd.features.bridges import bridges
from meshd.features.bridges.bridges import BridgeState
from meshd.features.bridges.ports import AddedPort
from meshd.model import text_id, text_mac


class BridgePortShape(msgspec.Struct, frozen=True):
    """A port of a LAN bridge.

    ``state`` is "up", "unconfirmed" or "missing". An unconfirmed port is rolled back in ``seconds_left``
    seconds. A missing port's interface does not exist or is not in the bridge.
    """

    name: str
    state: str
    seconds_left: float | None


class BridgeShape(msgspec.Struct, frozen=True):
    """A LAN bridge, as listed by ``meshctl bridge ls``.

    ``state`` is "up", "down" or "missing". ``others`` lists ports that meshd did not add, such as those of
    virtual machines. ``mtu`` is the smallest MTU of its ports, in bytes.
    """

    name: str
    id: str
    state: str
    mac: str
    mtu: int
    ports: list[BridgePortShape]
    others: list[str]
    created: float


class BridgePortAdded(BridgeShape, frozen=True):
    """The response to POST /v1/bridges/ports. ``warnings`` are one-line messages for the operator."""

    warnings: list[str] = []


def describe_bridge(found: BridgeState) -> BridgeShape:
    """Describe a LAN bridge."""
    nic = found.nic
    return BridgeShape(
        name=found.bridge.name,
        id=text_id(found.id),
        state="missing" if nic.missing else "up" if nic.up else "down",
        mac=text_mac(nic.mac or found.bridge.mac),
        mtu=nic.mtu,
        ports=[BridgePortShape(port.name, *bridges.port_state(found, port)) for port in found.bridge.ports],
        others=list(found.others),
        created=found.bridge.created_ms / 1000,
    )


def describe_added_port(added: AddedPort) -> BridgePortAdded:
    """Describe a bridge to which a port was just added."""
    shown = msgspec.structs.asdict(describe_bridge(added.found))
    return BridgePortAdded(**shown, warnings=list(added.warnings))
