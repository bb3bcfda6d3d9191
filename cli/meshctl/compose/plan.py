"""Decides what `up` does on this host, and refuses what would lose data. It changes nothing."""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from meshctl import dockercli
from meshctl.client import Client
from meshctl.compose import balance, data, networks, survey, ties
from meshctl.compose.balance import Balanced
from meshctl.compose.data import Store
from meshctl.compose.networks import Network
from meshctl.compose.placement import Placement, check_names, listed
from meshctl.compose.project import Project, inspect
from meshctl.compose.survey import Survey
from meshctl.errors import Failed, Invalid
from meshctl.listing import Record
from meshctl.report import warn


class Plan(NamedTuple):
    """A placement that has passed all checks, as the host ``me`` sees it."""

    me: str
    project: Project
    placement: Placement
    networks: dict[str, Network]  # the networks that span hosts, by key
    stores: list[Store]  # the volumes and folders that belong on one host
    before: Survey

    def local(self) -> list[str]:
        """Return this host's services, in all profiles."""
        return [name for name in self.project.services if self.me in self.placement.hosts(name)]

    def starting(self) -> list[str]:
        """Return the services that will run on this host."""
        return [name for name in self.local() if name in self.project.enabled | self.before.running(self.me)]

    def leaving(self) -> list[Record]:
        """Return this host's containers whose services are placed elsewhere."""
        others = self.project.services.keys() - self.local()
        return [each for each in self.before.containers(self.me) if each["service"] in others]

    def networks_of(self, service: str) -> list[Network]:
        """Return a service's cluster networks."""
        keys = self.project.services[service].get("networks", ())
        return [self.networks[key] for key in keys if key in self.networks]

    def wants_balancing(self, service: str) -> bool:
        """Return whether a service should be load-balanced, provided that it has a port."""
        replicated = len(self.placement.hosts(service)) > 1 and not self.project.is_job(service)
        wanted = self.placement.balance.get(service, replicated) is not False
        labelled = balance.LABEL in self.project.services[service].get("labels", {})
        return (wanted or labelled) and bool(self.networks_of(service))


def make(client: Client, me: str, project: Project, placement: Placement, copied: Sequence[str]) -> Plan:
    """Check a placement against the project and the hosts. Raises Failed."""
    check_names("the placement", "service", [*placement.services, *placement.balance], project.services)
    dockercli.output(None, "version")  # fails with advice if Docker is down
    stores = data.declared(project)
    before = survey.take(client, project.name, volumes=(one.source for one in stores if one.kind == "volume"))
    check_names("the placement", "host", placement.all_hosts(), before.hosts)
    if why := before.silent().get(me):
        raise Failed(
            f"{why}; nothing was changed", "check the unit: systemctl status meshd-docker-names.socket"
        )
    stores += data.anonymous(project, before)
    per_host = data.select("per_host", placement.per_host, stores, project)
    moved = data.select("--copied", copied, stores, project)
    stores = [
        each for each in stores if each.source not in per_host and not data.is_everywhere(project, each)
    ]
    plan = Plan(me, project, placement, networks.plan(client, project, placement), stores, before)
    on_lan = [key for key, config in project.networks.items() if _driver(config) in networks.LAN_DRIVERS]
    found = [*ties.of_stores(stores), *ties.of_services(project, [*plan.networks, *on_lan])]
    for store in stores:
        if store.source in moved:
            _check_copy(plan, store)
        elif holders := store.holders(before) or _unrecorded_holders(plan, store):
            found.append(ties.to_data(store, holders))
    ties.check(project, placement, found)
    _check_silent_hosts(plan, [each for each in stores if each.source not in moved])
    _check_docker(plan)
    warn(*_warnings(plan))
    return plan


def balancing(client: Client, plan: Plan) -> dict[str, Balanced]:
    """Return the labels for this host's replicated services, from the images that it has. Raises Failed."""
    found, project = {}, plan.project
    for name in plan.local():
        config, given = project.services[name], plan.placement.balance.get(name)
        labelled = balance.LABEL in config.get("labels", {})
        if (labelled and given is not None) or (given and not plan.networks_of(name)):
            why = f"has the label {balance.LABEL}" if labelled else "is on no cluster network"
            raise Failed(f"{name} {why}, so [balance] cannot apply; nothing was changed", "remove it there")
        if labelled or not plan.wants_balancing(name):
            continue
        image = inspect("image", project.image(name))
        is_open = not all((each.existing or each.request)["internal"] for each in plan.networks_of(name))
        words = given if isinstance(given, str) else ""
        hint = f'under [balance] in the placement, write {name} = "PORT", or {name} = false if it serves none'
        if derived := balance.derive(config, image.get("Config") or {}, words, publish=is_open):
            try:
                client.get("service-labels", name, label=derived.label)
            except Invalid as error:
                what = f"{name} cannot be balanced as {derived.label[:200]!r}: {error.what}"
                raise Failed(f"{what}; nothing was changed", f"{error.hint}\n{hint}".strip()) from None
            found[name] = derived
        elif image and (given or any(name in project.dependencies(each) for each in project.services)):
            raise Failed(f"{name} declares no port, so it cannot be balanced; nothing was changed", hint)
        elif image:
            warn(f"{name} declares no port, so its replicas are not balanced; {hint}")
    return found


def _driver(network: Record) -> str | None:
    return (
        inspect("network", network["name"]).get("Driver")
        if network.get("external")
        else network.get("driver")
    )


def _has_files(store: Store) -> bool:
    try:
        return store.kind == "folder" and bool(os.listdir(str(store.path)))
    except PermissionError:
        return True
    except OSError:
        return False


def _unrecorded_holders(plan: Plan, store: Store) -> set[str]:
    """Return this host if it has a folder with data, as is left after a plain `docker compose down`."""
    if store.written_at and _has_files(store):
        if any(map(data.DATA_PATH.fullmatch, store.written_at)):
            return {plan.me}
        if store.users.isdisjoint(plan.local()):
            warn(f"{store} has files on this host; {listed(store.users)} will use its own host's copy")
    return set()


def _check_copy(plan: Plan, store: Store) -> None:
    """Raise Failed if a store that the user says was copied is still written to, or has not arrived."""
    hosts = frozenset().union(*map(plan.placement.hosts, store.users))
    for host in sorted(plan.before.hosts.keys() - hosts):
        if store.is_in_use(plan.before, host):
            writers = sorted({each["service"] for each in store.containers(plan.before, host)})
            raise Failed(
                f"{store} is still in use on {host}, so a copy may be incomplete; nothing was changed",
                f"on {host}, run this and then copy the data again: docker compose stop {' '.join(writers)}",
            )
    for host in sorted(hosts - plan.before.silent().keys()):
        lacks_folder = host == plan.me and store.kind == "folder" and not os.path.exists(str(store.path))
        if lacks_folder or not store.exists(plan.before, host):
            create = f"mkdir -p {store.source}" if lacks_folder else f"docker volume create {store.source}"
            raise Failed(
                f"{host} has no copy of {store}; nothing was changed",
                f"create it on {host}, and copy the data into it: {create}",
            )


def _check_silent_hosts(plan: Plan, stores: list[Store]) -> None:
    """Raise Failed if a service would start without data that a host which cannot be asked may have."""
    silent, before = plan.before.silent(), plan.before
    new = [
        each
        for each in stores
        if each.written_at and each.kind != "anonymous volume" and not each.users.isdisjoint(plan.starting())
        if not each.containers(before, plan.me) and each.source not in before.hosts[plan.me]["data"]
    ]
    former = (networks.former_hosts(each.existing) for each in plan.networks.values())
    involved = plan.placement.all_hosts().union(*former)
    for host in sorted(silent) if new else ():
        what = f"{silent[host]}, and it may have the data of {listed(map(str, new))}"
        if host in involved:
            flags = " ".join(f"--copied {each.name}" for each in new)
            hint = (
                f"repair {host}; or, if you have restored the data here or want to start empty, add: {flags}"
            )
            raise Failed(f"{what}; nothing was changed", hint)
        warn(what)


def _check_docker(plan: Plan) -> None:
    """Raise Failed if Docker would refuse a step after the old containers have been stopped."""
    project, starting = plan.project, [plan.project.services[name] for name in plan.starting()]
    own = {each["name"] for each in plan.before.containers(plan.me) if each["service"] in project.services}
    elsewhere = [host for host in plan.before.hosts if host != plan.me and plan.before.containers(host)]
    for network in plan.networks.values():
        if (
            elsewhere
            and network.outdated.get("Driver") == "meshd"
            and network.is_blocked()
            and not network.existing
        ):
            raise Failed(
                f"Docker's network {network.name} must be replaced, but {listed(elsewhere)} may still use "
                "its subnet; nothing was changed",
                "run docker compose down there, which keeps named volumes, and repeat this command",
            )
        if network.outdated and (others := {*dockercli.users_of(network.outdated, None)} - own):
            raise Failed(
                f"Docker's network {network.name} must be replaced, but {listed(others)} is on it too; "
                "nothing was changed",
                f"remove each such container, or run: docker network disconnect {network.name} CONTAINER",
            )
    used = {
        "network": [
            project.networks[key] for one in starting for key in {*one.get("networks", ())} - {*plan.networks}
        ],
        "volume": [
            project.volumes.get(mount.get("source"), {})
            for one in starting
            for mount in one.get("volumes", ())
        ],
    }
    for kind, configs in used.items():
        for name in (each["name"] for each in configs if each.get("external")):
            if not inspect(kind, name):
                create = f"{'meshctl' if kind == 'network' else 'docker'} {kind} create {name}"
                raise Failed(f"this host lacks the external {kind} {name}; nothing was changed", create)


def _warnings(plan: Plan) -> Iterator[str]:
    """Yield the differences from a single host that are no reason to refuse."""
    project, hosts = plan.project, plan.placement.hosts
    for key in sorted(project.networks.keys() - plan.networks.keys()):
        users = [name for name, config in project.services.items() if key in config.get("networks", ())]
        if len(frozenset().union(*map(hosts, users))) > 1:
            yield f"network {key} is not a cluster network, so each host has a separate one"
    for store in plan.stores:
        is_input = store.kind == "folder" and not store.written_at
        if is_input and not store.users.isdisjoint(plan.starting()) and not Path(str(store.path)).exists():
            yield f"{store.name} is missing on this host, so {listed(store.users)} gets an empty folder"
    for name in plan.starting():
        for other, how in project.dependencies(name).items():
            if how.get("restart") and plan.me not in hosts(other):
                yield f"{name} is not restarted when {other} is updated, because that runs on another host"
