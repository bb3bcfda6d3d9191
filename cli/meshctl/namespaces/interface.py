"""Configures an endpoint's interface inside its namespace, which the daemon never enters.

The daemon builds the netlink messages (meshd/features/endpoints/steps.py), and meshcni/plugin.py sends them.
Each message is idempotent, so repeating an interrupted attach completes it.
"""

import socket
import struct
import sys
from contextlib import closing
from typing import Any

from meshcni import plugin
from meshctl.client import Client
from meshctl.errors import Failed
from meshctl.namespaces import netns

RTM_NEWLINK = 16
REQUEST_WITH_ACK = 0x5
LOOPBACK_IFINDEX = 1
IFINFOMSG = struct.Struct("=4xiII")  # ifindex, flags, mask of the flags to change
RTMSG = struct.Struct("=BB2xB2xB4x")  # family, prefix length, table, type
RTA_OIF = 4
RTA_PRIORITY = 6
RTN_UNICAST = 1


def configure(client: Client, endpoint: dict[str, Any], namespace: netns.Namespace) -> None:
    """Move an endpoint's interface into the namespace and configure it. ``endpoint`` is attach's response.

    Raises Failed with the kernel's message. Earlier steps are not undone; the caller removes the endpoint.
    """
    plumb = endpoint["plumb"]
    with closing(plugin.netlink()) as host, closing(namespace.run(plugin.netlink)) as inside:
        holder = _socket_with_interface(plumb, namespace.path, host, inside)
        names = namespace.run(socket.if_nameindex)
        state = {
            "moved": holder is None,
            "interfaces": {name: index for index, name in names if name.isprintable()},
            "default_routes": _default_routes(inside),
        }
        steps = _fetch_netlink_steps(client, endpoint, state)
        ifname = plumb["ifname"].encode()
        kernel_error = namespace.run(
            lambda: plugin.configure_interface(steps, holder or host, inside, namespace.fd, ifname)
        )
    if kernel_error:
        raise Failed(kernel_error)


def loopback_up() -> None:
    """Bring up the current namespace's loopback interface. Raises OSError."""
    up = IFINFOMSG.pack(LOOPBACK_IFINDEX, plugin.IFF_UP, plugin.IFF_UP)
    with closing(plugin.netlink()) as sock:
        plugin.send_netlink(sock, plugin.message(RTM_NEWLINK, REQUEST_WITH_ACK, up))


def _socket_with_interface(plumb: dict[str, Any], path: str, host: Any, inside: Any) -> Any:
    """Return ``host`` or ``inside``: the netlink socket of whichever namespace has the endpoint's interface.

    Returns None if the interface is already in the container under its final name. After a failed attach, the
    interface may be in the container under its initial name, because the kernel moves before it renames.
    """
    link_name = plumb["link"]
    name = plumb["ifname"]
    holder = next((sock for sock in (host, inside) if plugin.link(sock, link_name.encode())), None)
    for _, attributes in plugin.parse_netlink_dump(plugin.link(inside, name.encode()), IFINFOMSG.size):
        if holder is host or attributes.get(plugin.IFLA_ADDRESS, b"").hex(":") != plumb["mac"]:
            raise Failed(f"{path} already has an interface {name}", "choose another name with --ifname")
        return None
    if holder is None:
        message = f"this endpoint's interface {link_name} is gone: it is neither on this host nor in {path}"
        raise Failed(message, "detach the endpoint and attach again")
    return holder


def _default_routes(inside: Any) -> list[dict[str, int]]:
    routes = []
    dump = plugin.request_netlink_dump(inside, plugin.RTM_GETROUTE, RTMSG.size)
    for header, attributes in plugin.parse_netlink_dump(dump, RTMSG.size):
        family, prefix_length, table, route_type = RTMSG.unpack(header)
        if prefix_length == 0 and table == plugin.MAIN_TABLE and route_type == RTN_UNICAST:
            version = 4 if family == socket.AF_INET else 6
            ifindex = int.from_bytes(attributes.get(RTA_OIF, b""), sys.byteorder)
            metric = int.from_bytes(attributes.get(RTA_PRIORITY, b""), sys.byteorder)
            routes.append({"version": version, "ifindex": ifindex, "metric": metric})
    return routes


def _fetch_netlink_steps(
    client: Client, endpoint: dict[str, Any], state: dict[str, Any]
) -> list[tuple[bytes, bytes]]:
    _, steps = client.post("endpoints", "steps", endpoint["id"], body=state)
    return [(step["kind"].encode(), bytes.fromhex(step["data"])) for step in steps]
