"""Removes the containers of services that have moved away, and orphans, whose service is gone.

Such a container keeps serving for as long as possible, unless it has something that a new container needs.
"""

import contextlib
import re
from collections.abc import Collection, Iterator

from meshctl import dockercli
from meshctl.client import Client
from meshctl.compose.local import waiting
from meshctl.compose.local.teardown import remove_unused_services
from meshctl.compose.model import balance
from meshctl.compose.model.data import refusal
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import Compose, inspect
from meshctl.compose.model.survey import LIVE
from meshctl.errors import Failed
from meshctl.listing import Record
from meshctl.report import note, warn

RELEASE_ATTEMPTS = 20  # a second each, which gives other hosts time to stop their replicas
PUBLISHED = re.compile(r"publish=(?:\[[^]]*\]:|\d+\.[\d.]+:)?([\d-]+)[\d:-]*(?:/(\w+))?")


def check_orphans(plan: Plan) -> None:
    """Raise Failed if a service that the project no longer has would keep running."""
    running = (each for each in plan.orphans() if each["state"] in LIVE and each not in plan.retiring())
    if names := {each["service"] for each in running}:
        raise refusal(
            f"the project no longer has the service {format_names(names)}, which still runs on {plan.me}",
            "to remove its containers, and keep their volumes, add: --remove-orphans",
        )


def find_conflict(plan: Plan, container: Record, services: Collection[str]) -> str:
    """Name something of a container that one of the services needs, or return ""."""
    if not (details := inspect("container", container["id"])):
        return ""
    return next((found for name in services for found in _conflicts(plan, container, details, name)), "")


def _conflicts(plan: Plan, container: Record, details: Record, service: str) -> Iterator[str]:
    config = plan.project.services[service]
    is_local = service in plan.local()
    held = set()
    if is_local or plan.wants_balancing(service):
        for target, bindings in (details["HostConfig"]["PortBindings"] or {}).items():
            held |= {f"port {each['HostPort']}/{target.partition('/')[2]}" for each in bindings or ()}
    if service != container["service"] or not plan.wants_balancing(service):  # replicas share these ports
        held |= _ports_of_label(details["Config"]["Labels"].get(balance.LABEL, ""))
    for network in details["NetworkSettings"]["Networks"].values():
        held |= {f"address {each}" for each in (network["IPAMConfig"] or {}).values()}
        held.add(f"address {network['MacAddress']}")
    if is_local:
        held.add(f"name {container['name']}")
        held |= {str(each) for each in plan.stores if container in each.containers(plan.before, plan.me)}

    label = config.get("labels", {}).get(balance.LABEL) or plan.placement.balance.get(service)
    needed = _ports_of_label(str(label)) | _ports_of_service(config)
    for settings in (config, *filter(None, config.get("networks", {}).values())):
        keys = settings.keys() & {"ipv4_address", "ipv6_address", "mac_address"}
        needed |= {f"address {settings[key].lower()}" for key in keys}
    needed.add(f"name {config.get('container_name')}")
    needed |= {str(each) for each in plan.stores if service in each.users}
    yield from (f"the {each} of {service}" for each in sorted(held & needed))


def release_ports(client: Client, plan: Plan, unbalanced: Collection[str]) -> None:
    """Remove the project's load-balanced services whose ports Docker is about to publish for these services.

    If a replica stays on another host, so does its service, and Docker then reports that the port is taken.
    """
    ports = {port for name in unbalanced for port in _ports_of_service(plan.project.services[name])}
    for _ in range(RELEASE_ATTEMPTS if ports else 0):
        own = (each for each in client.get("services") if each["project"] == plan.project.name)
        if not (names := {each["name"] for each in own if ports & _ports_of_label(each["label"])}):
            return
        remove_unused_services(client, plan.project.name, names)


def _ports_of_service(config: Record) -> set[str]:
    return {f"port {each.get('published')}/{each.get('protocol', 'tcp')}" for each in config.get("ports", ())}


def _ports_of_label(label: str) -> set[str]:
    return {f"port {port}/{protocol or 'tcp'}" for port, protocol in PUBLISHED.findall(label)}


def run_stop_hooks(command: Compose, containers: list[Record]) -> None:
    """Have Compose stop the containers whose services have pre_stop hooks, which `docker stop` would skip."""
    services = {each["service"] for each in containers if each["state"] in LIVE}
    configs: Record = {}
    # A host that leaves the project is not told the hooks, and may no longer have usable files.
    with contextlib.suppress(Failed, OSError):
        if services:
            configs = command._replace(profiles=("*",)).config("--no-consistency").get("services") or {}
    for name in sorted(name for name in services if configs.get(name, {}).get("pre_stop")):
        try:
            command.run("stop", name)
        except Failed:
            warn(f"a pre_stop hook of {name} has failed; its container is removed anyway")


def remove(client: Client, plan: Plan, containers: list[Record]) -> None:
    """Stop and remove containers, but not their volumes. The last orphan takes its meshd service along."""
    if not (ids := [each["id"] for each in containers]):
        return
    orphans = [each for each in containers if each in plan.orphans()]
    for each in containers:
        why = "no longer in the project" if each in orphans else "placed elsewhere"
        note(f"removing {each['name']}, {why}; volumes are kept")
    names = {each["service"] for each in orphans}
    names |= {service["name"] for service, _ in waiting.service_backend_pairs(client, plan.me, orphans)}
    dockercli.run_for_output(None, "stop", *ids)
    dockercli.run_for_output(None, "rm", *ids)
    if orphans:
        remove_unused_services(client, plan.project.name, names)
