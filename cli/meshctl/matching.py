"""Asks the daemon whether an existing network fits a request."""

from typing import Any

from meshctl.client import Client
from meshctl.errors import Failed, NotFound


def network_differences(client: Client, request: dict[str, Any], settings: list[str]) -> list[str]:
    """List the differences in ``settings``, and in the options, subnets and flags that the request sets."""
    names = {"subnets": "subnet", "gateways": "gateway", "internal": "internal", "ipv6": "ipv6"}
    only = [name for field, name in names.items() if request[field]]
    only += settings + [f"option {key}" for key in request["options"]]
    if not only:
        return []
    body = {"request": request, "only": only}
    try:
        _, found = client.post("networks", "compare", request["name"], body=body)
    except NotFound:
        client.get("networks", request["name"])  # if it exists, the route is missing, as up to 0.2.1987
        what = "this host's daemon is older than meshctl; nothing was changed"
        raise Failed(what, "systemctl restart meshd") from None
    return list(found)
