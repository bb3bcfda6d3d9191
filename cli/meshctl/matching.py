"""Asks the daemon whether an existing network fits a request."""

from typing import Any

from meshctl.client import Client


def network_differences(client: Client, request: dict[str, Any], settings: list[str]) -> list[str]:
    """List the differences in ``settings``, and in the options, subnets and flags that the request sets."""
    names = {"subnets": "subnet", "gateways": "gateway", "internal": "internal", "ipv6": "ipv6"}
    only = [name for field, name in names.items() if request[field]]
    only += settings + [f"option {key}" for key in request["options"]]
    if not only:
        return []
    body = {"request": request, "only": only}
    _, found = client.post("networks", "compare", request["name"], body=body)
    return list(found)
