"""Keeps the cluster's records of which host has each service's data. datachecks.py relies on them."""

import os
import time
from collections.abc import Sequence

from meshctl.client import Client
from meshctl.compose.files import history, override
from meshctl.compose.model import data, survey
from meshctl.compose.model.data import DataMount
from meshctl.compose.model.paths import has_files, modified_ms
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import inspect
from meshctl.compose.model.survey import Survey
from meshctl.errors import Failed
from meshctl.listing import Record
from meshctl.report import warn


def record_plan(client: Client, plan: Plan) -> None:
    """Record the confirmed moves, and the data of existing containers. Call it before anything is stopped."""
    for service in plan.project.services:
        current = plan.before.data.get(service)
        hosts = plan.placement.hosts(service)
        is_confirmed = service in plan.confirmed_services()
        if current and not is_confirmed and plan.me not in {current["host"], *hosts}:
            continue  # this host's files and variables may differ from those that the service runs with
        if plan.all_hosts and plan.me not in hosts:
            continue  # the service's own host knows more, and records it at the same time
        is_move = bool(current and current["host"] not in hosts)
        if mounts := _mounts_to_record(plan, plan.before, service):
            _record(client, plan, service, min(hosts), mounts, confirmed=is_confirmed or is_move)
        elif current:
            client.delete("compose", plan.project.name, service=service)
    replaced = {*plan.confirmed}
    for store in plan.confirmed_stores():
        replaced |= {target for user, target in store.mounted if user not in plan.before.data}
    for service in plan.before.data.keys() - plan.project.services.keys():  # it may have been renamed
        current = plan.before.data[service]
        kept = [each for each in current["mounts"] if replaced.isdisjoint((each["source"], each["target"]))]
        if kept == current["mounts"]:
            continue
        if kept and not current["gone"]:
            _record(client, plan, service, current["host"], kept, confirmed=False)
        else:
            client.delete("compose", plan.project.name, service=service)
    _remove_data_file(plan.project.name)


def record_started(client: Client, plan: Plan) -> None:
    """Record the data of the containers that this host has started."""
    now = survey.query_hosts(client, plan.project.name, hosts=[plan.me])
    for service in plan.local():
        if mounts := _mounts_to_record(plan, now, service):
            # An anonymous volume has a name only now, so ``record_plan`` could not record its confirmation.
            is_confirmed = service in plan.confirmed_services() and service not in now.data
            _record(client, plan, service, plan.me, mounts, confirmed=is_confirmed)


def forget(client: Client, project: str, services: Sequence[str]) -> list[str]:
    """Remove the records of some services, or else of all, and return their names. Raises Failed."""
    now = survey.query_hosts(client, project)
    if unknown := {*services} - now.data.keys():
        raise data.refusal(
            f"no data of {format_names(unknown)} is recorded", "see DATA in meshctl compose ps"
        )
    names = sorted({*services} or now.data)
    for host in now.hosts:
        if running := {
            each["name"] for name in names for each in now.containers(host, name) if each["meshd"]
        }:
            raise Failed(
                f"{format_names(running)} still runs on {host}",
                "remove the container, or run meshctl compose down there",
                unchanged=True,
            )
    for name in names:
        client.delete("compose", project, service=name)
        if why := now.silent().get(now.data[name]["host"]):
            warn(f"{why}; if it still runs {name}, that container gets calls again when the host returns")
    if not services:
        _remove_data_file(project)
        if not any(map(now.containers, now.hosts)):
            history.remove(project)
    return names


def empty_since_ms(store: DataMount) -> int:
    """Return the modification time of this host's copy of a store if that is known to be empty, or else 0."""
    folder = store.path
    if folder is None and store.kind == "volume":
        volume = inspect("volume", store.source)
        if volume.get("Driver") == "local" and not volume.get("Options"):  # others are mounted only in use
            folder = volume["Mountpoint"]
    return modified_ms(folder) if folder and not has_files(folder) else 0


def _record(
    client: Client, plan: Plan, service: str, host: str, mounts: list[Record], *, confirmed: bool
) -> None:
    body = {"service": service, "host": host, "mounts": mounts, "confirmed": confirmed}
    if host == plan.me:
        body["folder"] = os.path.realpath(plan.project.folder)
    client.post("compose", plan.project.name, body=body)


def _remove_data_file(project: str) -> None:
    (override.STATE / f"{project}.data.json").unlink(missing_ok=True)  # release 0.2.1987 wrote it


def _mounts_to_record(plan: Plan, now: Survey, service: str) -> list[Record]:
    """Return the mounts whose data is on a service's host. Replicas have none."""
    host, *others = plan.placement.hosts(service)
    has_replicas = any(service in plan.before.running(each) for each in plan.before.hosts if each != host)
    if others or (has_replicas and service not in now.data):
        return []
    return [
        mount | data.mount_settings(plan.project.services[service], target)
        for store in plan.stores
        for user, target in sorted(store.mounted)
        if user == service and not store.is_disposable
        if (mount := _mount_to_record(plan, now, host, store, target))
    ]


def _mount_to_record(plan: Plan, now: Survey, host: str, store: DataMount, target: str) -> Record | None:
    recorded = store.recorded(now).get(host, {})
    is_confirmed = store.source in plan.confirmed
    containers = store.containers(now, host)
    if store.kind == data.ANONYMOUS_VOLUME:
        names = [one["source"] for each in containers for one in each["mounts"] if one["target"] == target]
        if names and (host == plan.me or not recorded):
            return {"target": target, "source": names[0]}
        return None if is_confirmed else recorded
    is_there = is_confirmed or containers or store.source in now.hosts[host]["data"]
    if not recorded and not (is_there and store.written_at):
        return None
    mount = recorded | {"target": target, "source": store.source}
    if is_confirmed:
        mount |= {"created_ms": 0, "had_files": store.source in plan.copied and store.had_files(plan.before)}
    if host == plan.me:
        mount["path"] = os.path.realpath(str(store.path)) if store.kind == "folder" else ""
        if containers or store.source in plan.copied:
            mount["empty_since_ms"] = empty_since_ms(store)
            mount["had_files"] = not mount["empty_since_ms"]
        was_known = (
            recorded or store.holders(plan.before) or str(store.path) in plan.before.hosts[host]["folders"]
        )
        if store.kind == "folder" and not was_known and not is_confirmed:
            mount["created_ms"] = time.time_ns() // 1_000_000
    return mount
