"""Changes the routes in running containers, as the daemon asks (meshd/features/reroute)."""

import errno
import sys
from functools import partial

from meshctl.client import Client
from meshctl.errors import Failed
from meshctl.listing import Record


def reroute_containers(client: Client, network: str) -> list[Record]:
    """Update the routes of this host's containers on a network, and return the changes. Raises Failed."""
    from meshctl.namespaces.probe import endpoint_namespace_runner

    due = client.records("container-routes", network)
    missed = []
    for changes in due:
        with endpoint_namespace_runner(changes) as run:
            if run is None:
                missed.append(changes["name"])
                continue
            run(partial(_change_routes, changes))
        client.post("container-routes", body=changes)
    if missed:
        raise Failed(
            f"the routes of {', '.join(missed)} were not updated, because no accessible namespace has them",
            "run this command as root; stop and start a guest instead, which then gets the routes by DHCP",
        )
    return due


def _change_routes(changes: Record) -> None:
    """Change the routes of the current namespace. A repeated call does no harm."""
    if sys.modules.get("ssl") is None:
        sys.modules.pop("ssl", None)  # __main__.py blocks this module, which pyroute2 imports
    from pyroute2 import IPRoute, NetlinkError

    with IPRoute() as netlink:
        index = netlink.get_addr(address=changes["ip"])[0]["index"]
        for command, prefixes in (("add", changes["add"]), ("del", changes["delete"])):
            for prefix in prefixes:
                try:
                    netlink.route(command, dst=prefix, oif=index, scope="link", proto=0)
                except NetlinkError as error:
                    if error.code not in (errno.EEXIST, errno.ESRCH):
                        raise Failed(
                            f"cannot change the route of {changes['name']} to {prefix}: {error}"
                        ) from None
