"""Refuses a plan in which a service would get another volume or folder in place of one with its data."""

import os
from collections.abc import Iterator
from pathlib import PurePath
from typing import NamedTuple

from meshctl.compose.files.inputmounts import named_paths
from meshctl.compose.model import data
from meshctl.compose.model.data import DataMount, refusal
from meshctl.compose.model.paths import has_files
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import inspect
from meshctl.listing import Record

SUDO = "sudo changes ~ and drops exported variables, so set those in .env"


class _FormerMount(NamedTuple):
    service: str
    host: str
    mount: Record  # from the cluster's record, or from a container


def check_changed_mounts(plan: Plan) -> None:
    """Raise Failed unless the user has confirmed each such change."""
    found: dict[str, tuple[DataMount, str, str]] = {}
    declared = data.declared_mounts(plan.project)
    for service in plan.project.services:
        mounts = {target: each for each in declared for user, target in each.mounted if user == service}
        former = [each for each in _former_mounts(plan, service) if _has_data(each.mount)]
        for old in former:
            if plan.me not in {old.host, *plan.placement.hosts(service)}:
                continue  # this host's variables may differ from those that the service runs with
            changes = [
                *_replacements(plan, service, old, mounts),
                *_covering_mounts(plan, old, former, mounts),
            ]
            for store, effect, hint in changes:
                where = f"{old.mount['target']} in {old.mount['path'] or old.mount['source']} on {old.host}"
                if store.source not in plan.confirmed:
                    found.setdefault(
                        store.source, (store, f"{old.service} keeps {where}, but {effect}", hint)
                    )
                elif store.source in plan.copied and old.mount in plan.before.live_mounts(old.host, service):
                    raise data.still_in_use(old.mount["source"], old.host, {service})
    if found:
        stores, (first, *others), hints = zip(*found.values(), strict=True)
        also = (f"also, {each}" for each in others)
        raise refusal(first, *also, *filter(None, dict.fromkeys(hints)), data.confirmation_hint(stores))


def _former_mounts(plan: Plan, service: str) -> Iterator[_FormerMount]:
    before = plan.before
    hosts = [host for host in before.hosts if before.started(host, service)]
    if record := before.data.get(service):
        hosts = [record["host"]]
        yield from (_FormerMount(service, record["host"], each) for each in record["mounts"])
    else:  # a removed service with data at the same path may be this one, under its former name
        hosts = [plan.me] if plan.me in hosts else hosts
        targets = {target for store in plan.stores for user, target in store.mounted if user == service}
        for name in sorted(before.data.keys() - plan.project.services.keys()):
            alike = (each for each in before.data[name]["mounts"] if each["target"] in targets)
            yield from (_FormerMount(name, before.data[name]["host"], each) for each in alike)
    for host in hosts:
        yield from (
            _FormerMount(service, host, one)
            for each in before.started(host, service)
            for one in each["mounts"]
        )


def _has_data(mount: Record) -> bool:
    is_named_volume = not mount["source"].startswith(("/", ".")) and not data.ANONYMOUS.fullmatch(
        mount["source"]
    )
    if mount.get("read_only") or data.HOST_PATH.fullmatch(mount["source"]):
        return False
    return is_named_volume or not data.DISPOSABLE_PATH.fullmatch(mount["target"])


def _replacements(
    plan: Plan, service: str, old: _FormerMount, mounts: dict[str, DataMount]
) -> Iterator[tuple[DataMount, str, str]]:
    """If a mount does not stay as it is, yield the store to confirm, what would happen, and a hint."""
    target = old.mount["target"]
    config = plan.project.services[service]
    hint = (
        f"if {old.service} is no longer needed: meshctl compose forget {old.service}"
        if old.service != service
        else ""
    )
    if new := mounts.get(target):
        copies = named_paths(plan.project, plan.placement.copy)
        subpath = data.mount_settings(config, target)["subpath"]
        is_same = _is_same_store(plan, old, new) and old.mount.get("subpath", subpath) == subpath
        is_copied = str(new.path) in plan.incoming or new.path in copies
        is_same |= is_copied and old.mount["source"] == new.source
        is_local_data = old.host == plan.me and data.DATA_PATH.fullmatch(target)
        if not is_same and (new.source not in plan.per_host or is_local_data):
            source = PurePath(os.path.realpath(new.path) if new.path else new.source, subpath)
            is_link = old.mount["source"] == new.source and os.path.islink(new.path or "")
            yield new, f"{service} would now get {source} there", data.COPY_HINT if is_link else hint or SUDO
        return
    if config.get("volumes_from"):  # the other service's mounts are checked
        return
    if data.ANONYMOUS.fullmatch(old.mount["source"]) and old.service == service:
        image = inspect("image", plan.project.image(service))  # a missing one is checked after its pull
        if not image or target in data.anonymous_targets(config, image):
            return
    if moved := [path for path, each in mounts.items() if _is_same_store(plan, old, each)]:
        yield mounts[moved[0]], f"it would now be mounted at {moved[0]}", hint
    else:
        name = f"{service}:{target}"
        yield DataMount(name, name, data.ANONYMOUS_VOLUME), f"{service} would now get no data there", hint


def _covering_mounts(
    plan: Plan, old: _FormerMount, former: list[_FormerMount], mounts: dict[str, DataMount]
) -> Iterator[tuple[DataMount, str, str]]:
    """Like ``_replacements``, for the new writable mounts that would hide some of a local mount's files."""
    for target in sorted(mounts.keys() - {each.mount["target"] for each in former}):
        new = mounts[target]
        is_below = old.host == plan.me and PurePath(target).is_relative_to(old.mount["target"])
        if is_below and target in new.written_at and new in plan.stores and not new.is_disposable:
            folder = old.mount["path"] or inspect("volume", old.mount["source"]).get("Mountpoint")
            if folder and has_files(folder / PurePath(target).relative_to(old.mount["target"])):
                yield new, f"{new} would hide its files in {target}", ""


def _is_same_store(plan: Plan, old: _FormerMount, new: DataMount) -> bool:
    if old.host == plan.me and old.mount["path"] and new.path:
        return os.path.realpath(str(old.mount["path"])) == os.path.realpath(new.path)
    return bool(old.mount["source"] == new.source)
