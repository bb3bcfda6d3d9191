"""The client's half of an attach: moves the new link into the namespace, renames it and configures it.

The daemon decides every value. Each step is idempotent, so repeating an interrupted attach completes it.
"""

import contextlib
import errno
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from meshctl.errors import Failed
from meshctl.namespaces import netns
from meshctl.namespaces.netlink import KernelRefused, Link, Netlink

DEFAULTS = ("default", "0.0.0.0/0", "::/0")
LAN_DEVICE = "mu"  # the daemon's prefix for an endpoint's macvlan or ipvlan


def plumb(wanted: dict[str, Any], namespace: netns.Namespace) -> None:
    """Configure the namespace's interface from ``wanted``, the ``plumb`` object of POST /v1/endpoints.

    Raises Failed with the kernel's message. Earlier steps are not undone; the caller removes the endpoint.
    """
    with Netlink() as here, netns.inside(namespace.fd, namespace.path, Netlink) as inside:
        link = _bring_in(wanted, namespace, here, inside)
        if wanted["link"].startswith(LAN_DEVICE):
            netns.inside(namespace.fd, namespace.path, lambda: _enable_announcements(wanted["ifname"]))
        _configure(wanted, link.ifindex, inside)


def loopback_up(namespace: netns.Namespace) -> None:
    """Bring up the loopback interface of a namespace that has no endpoint. Raises Failed."""
    with netns.inside(namespace.fd, namespace.path, Netlink) as inside:
        _loopback_up(inside)


def _bring_in(wanted: dict[str, Any], namespace: netns.Namespace, here: Netlink, inside: Netlink) -> Link:
    """Move the link into the namespace and rename it, if that is still needed, and return it."""
    made, name = str(wanted["link"]), str(wanted["ifname"])
    outside, present = here.link(made), inside.link(name)
    if present is not None:
        if outside is not None or present.mac != bytes.fromhex(wanted["mac"].replace(":", "")):
            raise Failed(f"{namespace.path} has an interface {name} already", "--ifname names another")
        return present
    what = f"{made} cannot be moved into {namespace.path} as {name}"
    if outside is not None:
        try:
            here.move(what, outside.ifindex, namespace.fd, name)
        except KernelRefused:
            if inside.link(made) is None:  # otherwise the move worked and only the rename failed
                raise
    if (moved := inside.link(made)) is not None:
        inside.rename(what, moved.ifindex, name)
    arrived = inside.link(name)
    if arrived is None:
        raise Failed(
            f"the link {made} of this endpoint is gone: neither on this host nor in {namespace.path}",
            "detach the endpoint and attach again",
        )
    return arrived


def _enable_announcements(name: str) -> None:
    """Have the kernel announce an interface's addresses when it comes up and when its MAC changes.

    Without gratuitous ARP and unsolicited neighbour advertisements the LAN keeps sending to the old MAC."""
    for setting in (f"ipv4/conf/{name}/arp_notify", f"ipv6/conf/{name}/ndisc_notify"):
        with contextlib.suppress(OSError):  # no IPv6, or a read-only /proc/sys
            Path("/proc/sys/net", setting).write_text("1")


def _configure(wanted: dict[str, Any], index: int, inside: Netlink) -> None:
    name = wanted["ifname"]
    _loopback_up(inside)
    if not wanted.get("ipv6"):
        with _ignored(errno.EAFNOSUPPORT, errno.EOPNOTSUPP):  # without IPv6 there is no link-local address
            inside.no_link_local(f"{name} cannot be kept without a link-local address", index)
    inside.set_mtu(f"{name} cannot have an MTU of {wanted['mtu']}", index, int(wanted["mtu"]))
    for cidr in filter(None, [*wanted["addresses"], wanted.get("link_local")]):
        inside.add_address(f"{name} cannot have the address {cidr}", index, cidr)
    inside.up(f"{name} cannot be set up", index)
    for route in wanted["routes"]:
        _add_route(route, index, inside)
    for version in (4, 6):
        ways = [way for way in wanted.get("ways", ()) if way["version"] == version]
        if len(ways) > 1 or (ways and not _is_way_out(version, index, inside)):
            for way in ways:
                _add_way(way, inside)


def _loopback_up(inside: Netlink) -> None:
    if (loopback := inside.link("lo")) is not None:
        inside.up("lo cannot be set up", loopback.ifindex)


def _add_route(route: dict[str, Any], index: int, inside: Netlink) -> None:
    """Add a route unless it exists.

    The network that was attached first provides the default route. Each later network's default route gets a
    higher metric, so it takes over automatically when the earlier networks are detached.
    """
    destination, via = str(route["dst"]), route.get("via")
    what = f"the route {destination} via {via} cannot be added"
    metric = None
    if destination in DEFAULTS:
        v6 = destination == "::/0" or (via is not None and ":" in via)
        others = inside.default_routes(what, 6 if v6 else 4)
        if any(other.ifindex == index for other in others):
            return
        metric = max((other.metric + 1 for other in others), default=None)
    with _ignored(errno.EEXIST):
        inside.add_route(what, index, destination, via, metric)


def _is_way_out(version: int, index: int, inside: Netlink) -> bool:
    """Return whether the preferred default route uses this link."""
    defaults = inside.default_routes("the default routes cannot be read", version)
    return bool(defaults) and min(defaults, key=lambda route: route.metric).ifindex == index


def _add_way(way: dict[str, Any], inside: Netlink) -> None:
    """Give an address its own routing table, for source routing.

    Existing rules for the table are replaced, because they may be left over from an earlier interface with
    the same name.
    """
    version, link = way["version"], inside.link(way["ifname"])
    if link is None:
        return
    what = f"{way['ifname']} cannot have a routing table of its own"
    default = "0.0.0.0/0" if version == 4 else "::/0"
    for destination, via in (*((prefix, None) for prefix in way["prefixes"]), (default, way["gateway"])):
        with _ignored(errno.EEXIST):
            inside.add_route(what, link.ifindex, destination, via, table=way["table"])
    rules = [*way["rules"], *way.get("query_rules", ())]
    for rule in rules:
        if rule["table"] == way["table"]:
            with _ignored(errno.ENOENT):
                inside.delete_rule(what, version, rule)
    for rule in rules:
        with _ignored(errno.EEXIST):
            inside.add_rule(what, version, rule)


@contextlib.contextmanager
def _ignored(*codes: int) -> Iterator[None]:
    """Ignore kernel errors with these codes, which mean that there is nothing to do."""
    try:
        yield
    except KernelRefused as error:
        if error.errno not in codes:
            raise
