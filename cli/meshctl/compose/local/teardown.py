"""Undoes this host's part of a project. The last host also removes its networks and services."""

import contextlib
import time
from collections.abc import Collection, Set

from meshctl import dockercli
from meshctl.client import Client
from meshctl.compose.files import history, override
from meshctl.compose.model import data, networks, placement, survey
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.project import Compose, Project
from meshctl.errors import Failed, NotFound, Unconfirmed
from meshctl.listing import Record
from meshctl.report import note, warn
from meshctl.table import abbreviate_names

GOSSIP_S = 1.0  # time for the news of other hosts' removed endpoints to arrive


def down(client: Client, me: str, compose: Compose, project: Project) -> list[Record]:
    """Remove this host's part, and on the last host the cluster's too. Return the removed containers."""
    containers = remove_part(client, me, compose, project)
    remove_from_cluster(client, me, project)
    return containers


def remove_part(client: Client, me: str, compose: Compose, project: Project) -> list[Record]:
    """Remove this host's containers, Docker networks and generated files. Return the containers."""
    stores = data.declared_mounts(project)
    before = survey.query_hosts(client, project.name)
    containers = before.containers(me)
    kept = [each for each in history.read(project.name) if each.is_complete][-1:]
    # The user's files alone are enough, and work even if they have changed since the last `up`.
    compose.run("down", "--remove-orphans")
    if left := dockercli.run_for_output(
        None, "ps", "-aq", f"--filter=label=com.docker.compose.project={project.name}"
    ):
        dockercli.run_for_output(None, "stop", *left.split())  # those of inactive profiles
        dockercli.run_for_output(None, "rm", *left.split())
    own = {each["name"] for each in project.networks.values() if not each.get("external")}
    created = _created_networks(client, project)
    for each in dockercli.meshd_networks(None):
        if each["Name"] in own or any(each["Options"]["network"] == one["name"] for one in created):
            dockercli.remove_network(each, None)
    override.remove_override_files(compose, project.name)
    history.prune(project.name, kept)
    for each in containers:
        for mount in (one for one in each["mounts"] if data.ANONYMOUS.fullmatch(one["source"])):
            if any(store.source == mount["source"] for store in stores):
                continue
            warn(
                f"{mount['target']} of {each['name']} stays in the anonymous volume {mount['source']}; "
                "to use it again, mount it as an external volume"
            )
    return containers


def _created_networks(client: Client, project: Project) -> list[Record]:
    return [
        found
        for each in client.get("networks")
        if (found := networks.find_cluster_network(client, each["name"]))
        .get("labels", {})
        .get(networks.PROJECT_LABEL)
        == project.name
    ]


def remove_unused_services(client: Client, project: str, names: Collection[str] | None = None) -> None:
    """Remove a project's load-balanced services that have no backends: the named ones, or all."""
    time.sleep(GOSSIP_S)
    for service in client.get("services"):
        is_chosen = service["project"] == project and (names is None or service["name"] in names)
        if is_chosen and service["follows_label"] and not service["backends"]:
            try:
                client.for_all_hosts().delete("services", service["id"])
            except NotFound:
                pass
            except Unconfirmed:  # without backends, the service gives no access
                warn(f"service {service['name']} is removed, but not all hosts have confirmed that")


def remove_from_cluster(client: Client, me: str, project: Project, foreign: Set[str] = frozenset()) -> None:
    """Remove the project's networks and services, unless a host, except the ``foreign``, has containers."""
    stores = data.declared_mounts(project)
    now = survey.query_hosts(client, project.name)
    for host in sorted({host for each in stores for host in each.recorded(now)} - {me}):
        names = abbreviate_names([each.name for each in stores if host in each.recorded(now)])
        note(f"{host} has the data of {names}; copy it before you run the whole project here")
    hosts = {each["host"] for each in now.data.values()}
    with contextlib.suppress(Failed):
        hosts |= placement.read(project.folder / placement.FILE, "").all_hosts()
    silent = now.silent().keys() & hosts
    if others := silent | {host for host in now.hosts if now.containers(host) and host not in foreign}:
        note(f"to remove the rest of the project, also run this command on {format_names(others)}")
        return
    if now.data:
        note(
            "the cluster remembers where the project's data is; if the project is finished, or goes back to "
            "plain Compose, run: meshctl compose forget"
        )
    remove_unused_services(client, project.name)
    for network in _created_networks(client, project):
        name = network["name"]
        try:
            if kept := " and ".join(network["restrictions"]):
                note(f"network {name} stays, with its {kept}; to remove it: meshctl network rm {name}")
            else:
                client.delete("networks", name)
        except NotFound:  # another host was faster
            continue
        except Failed as error:
            note(f"network {name} stays: {error.what}")
