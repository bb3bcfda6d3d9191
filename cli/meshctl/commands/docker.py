"""``meshctl docker``: creates and removes the Docker networks that stand for the cluster's networks."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from meshctl import batch, dockercli
from meshctl.client import Client
from meshctl.errors import Failed, WrongUsage
from meshctl.group import SuggestingGroup, require_exactly_one
from meshctl.params import NETWORK, WORD
from meshctl.report import note, report
from meshctl.setup import dockerdns

CREATED_BY_DOCKER = "com.docker.network.id"
"""The label that marks a cluster network as created by `docker network create`.

Such a network is removed together with the last Docker network that uses it.
"""

host_option = click.option(
    "--host", type=WORD, metavar="URL", help="Docker engine to connect to, as in docker --host."
)


@click.group(cls=SuggestingGroup)
def docker() -> None:
    """Make the cluster's networks available to Docker."""


@docker.command()
@click.argument("networks", type=NETWORK, nargs=-1, metavar="[NETWORK]...")
@click.option("--all", "every", is_flag=True, help="Create all of the cluster's networks that Docker lacks.")
@host_option
@click.option("--name", type=WORD, help="Name of the network in Docker, for one NETWORK.  [default: NETWORK]")
@click.pass_context
def create(
    ctx: click.Context, networks: tuple[str, ...], every: bool, host: str | None, name: str | None
) -> None:
    """Create a Docker network for each NETWORK on this host.

    Run this on every host that will have containers on NETWORK, and then start them with `docker run
    --network NETWORK`. It is not an error if Docker already has the network.

    --all leaves out the built-in networks and those that `docker network create` created.
    """
    require_exactly_one("docker create", "argument", {"NETWORK": networks, "--all": every})
    if name is not None and len(networks) != 1:
        raise WrongUsage("--name needs exactly one NETWORK", "meshctl docker create --help")
    client = ctx.obj.client
    names = _missing_networks(client, dockercli.meshd_networks(host)) if every else networks
    if not names:
        note("Docker already has all networks")
    dockercli.print_dns_setup_note(client)
    batch.run_for_each_name(
        ctx,
        names,
        lambda network: dockercli.create_network(client.get("networks", network), host, name),
        lambda made: [made["id"] if len(networks) == 1 else f"{made['name']} {made['id']}"],
        as_list=len(networks) != 1,
    )


@docker.command()
@click.argument("networks", type=WORD, nargs=-1, metavar="[NETWORK]...")
@click.option("--all", "every", is_flag=True, help="Remove all Docker networks that `create` created.")
@host_option
@click.pass_context
def rm(ctx: click.Context, networks: tuple[str, ...], every: bool, host: str | None) -> None:
    """Remove the Docker network for each NETWORK from this host. The cluster's network stays.

    NETWORK is the network's name in the cluster or in Docker. A network is not removed while a container uses
    it, even a stopped one, because that container could then never start again. It is not an error if Docker
    lacks the network.
    """
    require_exactly_one("docker rm", "argument", {"NETWORK": networks, "--all": every})
    present = dockercli.meshd_networks(host)

    def remove(name: str) -> dict[str, Any]:
        matching = [each for each in present if each["Name"] == name]
        matching = matching or [each for each in present if each["Options"]["network"] == name]
        for each in matching:
            dockercli.remove_network(each, host)
            present.remove(each)
        if not matching:
            note(f"Docker has no network for {name}: nothing was removed")
        return {"network": name, "removed": bool(matching)}

    batch.run_for_each_name(
        ctx, networks or [each["Name"] for each in present], remove, lambda _: [], as_list=every
    )


@docker.command()
@host_option
@click.pass_context
def sync(ctx: click.Context, host: str | None) -> None:
    """Make Docker's networks on this host match the cluster's.

    This removes the Docker networks whose cluster network was removed or no longer fits them, unless a
    container uses them, and then does `create --all`. With the setting [docker] sync_networks, meshd runs it
    for you.
    """
    client, present = ctx.obj.client, dockercli.meshd_networks(host)
    done: dict[str, list[str]] = {"removed": [], "created": []}
    status = 0

    def attempt(verb: str, name: str, action: Callable[..., object], *args: object) -> None:
        nonlocal status
        try:
            action(*args)
            done[verb].append(name)
        except Failed as error:
            status = report(Failed(f"{name} was not {verb}: {error.what}", error.hint))

    for each in present:
        if reason := dockercli.why_obsolete(client, each):
            note(f"Docker's network {each['Name']} is out of date: {reason}")
            attempt("removed", each["Name"], dockercli.remove_network, each, host)
    for name in _missing_networks(client, [each for each in present if each["Name"] not in done["removed"]]):
        attempt(
            "created",
            name,
            lambda name: dockercli.create_network(client.get("networks", name), host, None),
            name,
        )
    ctx.obj.emit(done, lambda: [f"{verb} {name}" for verb, names in done.items() for name in names])
    ctx.exit(status)


@docker.command()
@click.option(
    "--file",
    "path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Docker's configuration file.  [default: dockerd's --config-file, or /etc/docker/daemon.json]",
)
@click.pass_context
def dns(ctx: click.Context, path: Path | None) -> None:
    """Make Docker forward its containers' DNS queries to meshd.

    This is needed only on a host that cannot run the unit meshd-docker-names. It sets "dns" in Docker's
    daemon.json to the host's resolvers followed by meshd's name server, and keeps all other settings. Restart
    Docker afterwards.
    """
    path, resolvers, changed = dockerdns.add_meshd_resolver(
        path, ctx.obj.client.get("docker", "dns")["resolvers"]
    )
    said = f"set dns to {' '.join(resolvers)} in {path}"
    if not changed:
        said = f"{path} already has dns {' '.join(resolvers)}; nothing was changed"
    ctx.obj.emit(
        {"file": str(path), "dns": resolvers, "changed": changed},
        lambda: [
            said,
            "the setting applies once Docker and its containers restart: systemctl restart docker",
        ],
    )


def _missing_networks(client: Client, present: list[dict[str, Any]]) -> list[str]:
    """Return the names of the cluster's networks that need a Docker network and have none in ``present``."""
    known = {each["Options"]["network"] for each in present}
    return [
        each["name"]
        for each in client.get("networks")
        if each["state"] == "up"
        and each["name"] not in dockercli.BUILT_IN
        and not {each["name"], each["id"]} & known
        and CREATED_BY_DOCKER not in client.get("networks", each["id"])["labels"]
    ]
