"""``meshctl service drain`` and ``undrain``: take one host's backends out of services for an update."""

import time

import click

from meshctl import batch
from meshctl.client import Client
from meshctl.commands import endpoint
from meshctl.errors import Failed, NotFound
from meshctl.group import combine_options
from meshctl.listing import Record
from meshctl.output import Invocation
from meshctl.params import DURATION, Name
from meshctl.progress import progress
from meshctl.report import note
from meshctl.table import abbreviate_names, format_value

POLL_S = 0.25
# Traefik connects to backends directly, and learns of a change only when it next polls its feed.
FEED_DELAY_S = 2.0

services_and_timeout = combine_options(
    batch.names_argument("names", Name("services")),
    click.option("--timeout", type=DURATION, default="60s", show_default=True, help="How long to wait."),
)


@click.command()
@services_and_timeout
@click.pass_obj
def drain(invocation: Invocation, /, names: tuple[str, ...], timeout: float) -> None:
    """Drain this host's backends of services, before you update them.

    Waits until their connections through services have ended. Drains nothing if that would leave a
    service without a ready backend.
    """
    client = invocation.client
    deadline = time.monotonic() + timeout
    local = _local_backends(client, names)
    backends = _backends_by_id(local)
    affected = [
        service
        for service in client.get("services")
        if any(each["id"] in backends for each in service["backends"])
    ]
    for service in affected:
        _check_others_are_ready(service, backends)
    for name in names:
        if not local[name]:  # not an error, so that a script can replace a container that has crashed
            note(f"service {name} has no backend on this host")
    drained = set_draining(client, [*backends], "drain")
    with progress("waiting for connections to end"):
        if any(service.get("https") for service in affected):
            time.sleep(FEED_DELAY_S)
        for each in drained:
            endpoint.wait_until_drained(client, each, deadline - time.monotonic())
    _print_backend_states(invocation, _backends_by_id(_local_backends(client, names)), "is drained")


@click.command()
@services_and_timeout
@click.pass_obj
def undrain(invocation: Invocation, /, names: tuple[str, ...], timeout: float) -> None:
    """Undrain this host's backends of services.

    Waits until they are ready. Fails unless each service has a backend on this host, and all of those become
    ready in time.
    """
    client = invocation.client
    deadline = time.monotonic() + timeout
    backends = _backends_by_id(_local_backends(client, names))
    set_draining(client, [id_ for id_, each in backends.items() if each["state"] == "draining"], "undrain")
    with progress("waiting for the backends to become ready"):
        while problems := _not_serving_reasons(local := _local_backends(client, names)):
            if time.monotonic() >= deadline:
                raise Failed(
                    abbreviate_names(problems),
                    "check the containers' logs before you update another host, or raise --timeout",
                )
            time.sleep(POLL_S)
    _print_backend_states(invocation, _backends_by_id(local), "is ready")


def _local_backends(client: Client, names: tuple[str, ...]) -> dict[str, list[Record]]:
    """Return this host's backends of each named service."""
    me = client.get("status")["host"]["id"]
    services = {name: client.get("services", name) for name in names}
    here = {each["id"] for each in client.records("endpoints", keys=["id"], host=me)}
    return {name: [each for each in services[name]["backends"] if each["id"] in here] for name in names}


def _backends_by_id(local: dict[str, list[Record]]) -> dict[str, Record]:
    return {each["id"]: each for backends in local.values() for each in backends}


def _check_others_are_ready(service: Record, leaving: dict[str, Record]) -> None:
    """Raise Failed if the service depends on the backends that are about to be drained."""
    in_use = any(each["active"] for each in service["backends"] if each["id"] in leaving)
    others = any(each["state"] == "ready" for each in service["backends"] if each["id"] not in leaving)
    if in_use and not others:
        name = f"{service['network']}/{service['name']}"
        raise Failed(
            f"service {name} has no ready backend on another host; nothing was drained",
            f"start or repair one (meshctl service inspect {name}), or update without draining",
        )


def set_draining(client: Client, ids: list[str], action: str) -> list[Record]:
    """Drain or undrain endpoints. Return the responses for those that still exist."""
    changed = []
    for id_ in ids:
        try:
            changed.append(endpoint.set_draining(client, id_, action))
        except NotFound:  # its container has just ended
            continue
    return changed


def _not_serving_reasons(local: dict[str, list[Record]]) -> list[str]:
    """Return the reasons why this host does not serve all the services yet."""
    return [f"service {name} has no backend on this host" for name in local if not local[name]] + [
        f"{each['endpoint']} is {each['state']} ({each['reason']})"
        for backends in local.values()
        for each in backends
        if each["state"] != "ready"
    ]


def _print_backend_states(invocation: Invocation, backends: dict[str, Record], state: str) -> None:
    found = [*backends.values()]
    invocation.emit(found, lambda: [f"{format_value(each['endpoint'])} {state}" for each in found])
