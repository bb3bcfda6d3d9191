"""Turns an endpoint's interface settings (PlumbShape) into netlink messages for `meshctl attach`."""

import ipaddress
import socket
from collections.abc import Iterator
from typing import Annotated, Literal

import msgspec

from meshd.features.endpoints.interface import PlumbShape
from meshd.system.kernel.devices import inside

FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
METRIC_MAX = 2**32 - 1
U32 = Annotated[int, msgspec.Meta(ge=0, le=METRIC_MAX)]


class DefaultRoute(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A default route in a namespace's main routing table. ``version`` is the IP version."""

    version: Literal[4, 6]
    ifindex: U32
    metric: U32


class NamespaceState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The present state of an endpoint's namespace.

    ``moved`` is true if the endpoint's link is already there under its final name. ``interfaces`` maps each
    interface's name to its ifindex.
    """

    moved: bool
    interfaces: dict[str, U32]
    default_routes: list[DefaultRoute]


class StepShape(msgspec.Struct, frozen=True):
    """One step by which meshctl configures an interface.

    ``kind`` and ``data`` are internal, and may change with any version.
    """

    kind: str
    data: str


def interface_setup_steps(plumb: PlumbShape, state: NamespaceState) -> list[StepShape]:
    """Return the steps that configure an interface in a namespace that is in ``state``."""
    index = state.interfaces.get(plumb.ifname, -1)
    defaults = tuple(
        inside.ExistingDefaultRoute(FAMILIES[each.version], each.ifindex, b"", each.metric)
        for each in state.default_routes
    )
    ifindex_by_address = {
        ipaddress.ip_address(way.rules[0].source).packed: state.interfaces.get(way.ifname, 0)
        for way in plumb.ways
    }
    container = inside.ContainerState(index, b"", False, frozenset(), defaults, ifindex_by_address)
    routes = list(_missing_routes(plumb, container))
    addresses = [ipaddress.ip_interface(text) for text in (*plumb.addresses, plumb.link_local) if text]
    packed = [(each.ip.packed, each.network.prefixlen) for each in addresses]
    steps: list[inside.Step] = []
    if state.moved:
        steps.append(inside.set_mtu_step(plumb.ifname, plumb.mtu))
    steps += inside.move_and_configure_steps(
        plumb.link, plumb.ifname, plumb.mtu, packed, routes, moved=state.moved
    )
    steps += inside.source_routing_steps(plumb.ifname, plumb.ways, routes, container)
    # Drop the step that enables IPv6: unlike the CNI plugin, meshctl leaves IPv6 off if it was turned off.
    records = (step.record() for step in steps if step.message or step.optional)
    return [StepShape(kind.decode(), data.hex()) for kind, data in records]


def _missing_routes(plumb: PlumbShape, container: inside.ContainerState) -> Iterator[inside.Route]:
    """Yield an interface's routes, without the default routes that it already has.

    The network that was attached first provides the default route. Each later network's default route gets a
    higher metric, so it takes over automatically when the earlier networks are detached.
    """
    for route in (inside.parse_route(each.dst, each.via) for each in plumb.routes):
        defaults = [each for each in container.defaults if each.family == FAMILIES[route.dst.version]]
        if route.dst.prefixlen or not defaults:
            yield route
        elif all(each.ifindex != container.ifindex for each in defaults):
            highest_metric = max(each.metric for each in defaults)
            yield route._replace(metric=min(highest_metric + 1, METRIC_MAX))
