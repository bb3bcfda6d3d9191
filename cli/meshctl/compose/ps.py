"""``meshctl compose ps``."""

import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

import click

from meshctl.compose.files.selection import Selection, host_name, project_options
from meshctl.compose.model import placement, survey
from meshctl.compose.model.placement import format_names
from meshctl.listing import Column, ListTable, Record
from meshctl.output import Invocation
from meshctl.report import note, warn

CONTAINERS = ListTable(
    Column("SERVICE", "service"),
    Column("HOST", "host"),
    Column("NAME", "name", cut=True),
    Column("IMAGE", "image", cut=True),
    Column("STATE", survey.describe_container_state),
    Column("DATA", "data_host"),
    Column("DIFFERS", "differs"),
    Column("REVISION", "revision"),
)
NO_CONTAINER = {"name": "", "image": "", "health": "", "exit_code": 0}


@click.command()
@project_options
@CONTAINERS.command
def ps(invocation: Invocation, **_: Any) -> list[Record]:
    """List the project's containers on all hosts.

    A service is "missing" if the placement gives it a host on which it has no container. DATA is the
    host that has the service's data. DIFFERS says how a replica differs from the others: in its image,
    environment, settings, or files (configs and secrets). REVISION is the number of the last deployment
    that the host has installed.
    """
    me = host_name(invocation, changing=False)
    project = Selection.of(click.get_current_context()).locate()[0].read()
    now = survey.query_hosts(invocation.client, project.name, compare=True)
    warn(*now.silent().values())
    keys = ("service", "state", *NO_CONTAINER)
    found: list[Record] = [
        {"host": host} | {key: each[key] for key in keys} | {"differs": differing_aspects(now, each)}
        for host in now.hosts
        for each in now.containers(host)
    ]
    if (path := project.folder / placement.FILE).exists():
        placed = placement.read(path, me)
        for each in found:
            if each["service"] not in project.services:
                note(
                    f"the project no longer has {each['service']}; "
                    f"to remove {each['name']} on {each['host']}: meshctl compose up --all --remove-orphans"
                )
            elif each["host"] in placed.hosts(each["service"]):
                continue
            elif each["host"] == now.data.get(each["service"], {}).get("host"):
                note(f"the data of {each['service']} is on {each['host']}, but {path} places it elsewhere")
            else:
                note(f"{each['service']} is not placed on {each['host']}; run meshctl compose up --all")
        found += [
            {"host": host, "service": name, "state": "unknown" if host in now.silent() else "missing"}
            | NO_CONTAINER
            for name in filter(project.scale, project.enabled)
            for host in placed.hosts(name)
            if not now.containers(host, name)
        ]
    for name, location in now.data.items():
        if name not in project.services:
            note(f"the project no longer has {name}; to drop its record: meshctl compose forget {name}")
        if not any(each["service"] == name for each in found):
            state = "unknown" if location["host"] in now.silent() else "missing"
            found.append({"host": location["host"], "service": name, "state": state} | NO_CONTAINER)
    numbers = {host: each.number for host, each in now.revisions().items()}
    for each in found:
        each.setdefault("differs", [])
        each["revision"] = numbers.get(each["host"])
        each["data_host"] = now.data.get(each["service"], {}).get("host", "")
        if each["name"] and each["data_host"] not in ("", each["host"]):
            note(f"{each['name']} on {each['host']} is a second copy: the data is on {each['data_host']}")
    if differing := {each["service"] for each in found if each["differs"]}:
        note(
            f"the replicas of {format_names(differing)} differ; "
            "run meshctl compose up --all on the host that has the right files and images"
        )
    given = click.get_current_context().params
    if not (given["template"] or given["quiet"] or invocation.output == "json"):  # scripts use the column
        for line in describe_revision(now):
            note(line)
    return sorted(found, key=lambda each: (each["service"], each["host"], each["name"]))


def describe_revision(now: survey.Survey) -> Iterator[str]:
    """Describe the latest revision, and name the hosts that run containers without it."""
    revisions = now.revisions()
    if not revisions:
        return
    latest = max(revisions.values(), key=lambda each: (each.number, each.time_ms, not each.complete))
    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(latest.time_ms / 1000))
    if latest.complete:
        yield f"revision {latest.number} was deployed from {latest.origin} at {when}"
    else:
        yield (
            f"revision {latest.number} was started from {latest.origin} at {when}, and is incomplete; "
            "to finish it: meshctl compose up --all; to go back: meshctl compose rollback"
        )
    for host, each in revisions.items():
        if each.id != latest.id and now.containers(host):
            which = "another" if each.number == latest.number else "the older"
            yield f"{host} has {which} revision {each.number}"


def differing_aspects(now: survey.Survey, container: Record) -> list[str]:
    """Return the aspects in which a container does not agree with a majority of its service's replicas."""
    replicas = [
        each.get("variants", {}) for host in now.hosts for each in now.containers(host, container["service"])
    ]
    differing = []
    for aspect, variant in container.get("variants", {}).items():
        counts = Counter(each[aspect] for each in replicas if aspect in each)
        if 2 * counts[variant] <= counts.total():
            differing.append(aspect.partition("/")[0])  # images are compared within an architecture
    return differing
