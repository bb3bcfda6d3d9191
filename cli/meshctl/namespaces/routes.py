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

    done = []
    missed = []
    for due in client.records("container-routes", network):
        with endpoint_namespace_runner(due) as run:
            if run is None:
                missed.append(due["name"])
                continue
            made = run(partial(_change_routes, due))
        if made["add"] or made["delete"]:
            done.append(client.post("container-routes", body=made)[1])
    if missed:
        raise Failed(
            f"the routes of {', '.join(missed)} were not updated, because no accessible namespace has them",
            "run this command as root; stop and start a guest instead, which then gets the routes by DHCP",
        )
    return done


def _change_routes(changes: Record) -> Record:
    """Change the routes of the current namespace, and return the changes. A repeated call does no harm."""
    if sys.modules.get("ssl") is None:
        sys.modules.pop("ssl", None)  # __main__.py blocks this module, which pyroute2 imports
    from pyroute2 import IPRoute, NetlinkError

    with IPRoute() as netlink:
        index = netlink.get_addr(address=changes["ip"])[0]["index"]

        def uses_interface(prefix: str) -> bool:
            try:
                (route,) = netlink.route("get", dst=prefix.partition("/")[0])
            except NetlinkError:  # there is no route
                return False
            return bool(route.get("oif") == index)

        add = changes["add"] + [each for each in changes["unless_routed"] if not uses_interface(each)]
        for command, prefixes in (("add", add), ("del", changes["delete"])):
            for prefix in prefixes:
                try:
                    netlink.route(command, dst=prefix, oif=index, scope="link", proto=0)
                except NetlinkError as error:
                    if error.code not in (errno.EEXIST, errno.ESRCH):
                        raise Failed(
                            f"cannot change the route of {changes['name']} to {prefix}: {error}"
                        ) from None
    return changes | {"add": add, "unless_routed": []}
