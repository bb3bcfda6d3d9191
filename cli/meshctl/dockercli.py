"""Runs the docker command, and manages the Docker networks that stand for the cluster's networks."""

import contextlib
import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from typing import Any

from meshctl.client import Client
from meshctl.errors import Failed, NotFound
from meshctl.report import note
from meshctl.setup import dockernetworks
from meshctl.table import format_value

BUILT_IN = ("bridge", "none", "host")
"""The names of Docker's built-in networks. meshd has its own ``bridge``, and reserves the other two."""
IPV6_ONLY_API = (1, 48)
"""The first version of Docker's API that can create a network without IPv4. Docker 28 introduced it."""
UNREACHABLE = ("Cannot connect to the Docker daemon", "failed to connect to the docker API")
"""How the docker client reports that no engine answers: up to version 28, and from version 29."""


def print_dns_setup_note(client: Client) -> None:
    """Print a note if Docker's containers may not resolve the cluster's names."""
    with contextlib.suppress(Failed):  # the note is optional
        found = client.get("docker", "dns")
        if found.get("problem"):
            note(found["problem"])
        elif found.get("helper") is False:
            note(
                "meshd cannot reach the unit meshd-docker-names, so containers may not resolve the cluster's "
                "names; start meshd-docker-names.socket, or on a host without systemd run: meshctl docker dns"
            )


def create_network(found: dict[str, Any], host: str | None, name: str | None) -> dict[str, Any]:
    """Create the Docker network for a cluster's network, unless it exists. Raises Failed."""
    command = network_create_command(found, host, name)
    done = run(command)
    network_id = done.stdout.strip()
    if done.returncode and "already exists" in done.stderr:
        network_id = _existing_network_id(host, command[-1], found)
        note(f"Docker already has network {found['name']}, as {command[-1]}")
    elif done.returncode:
        if "--ipv4=false" in command:
            _check_ipv6_only(found["name"], host)
        raise _docker_error(done)
    return {"network": found["name"], "id": network_id, "name": command[-1], "command": command}


def _check_ipv6_only(network: str, host: str | None) -> None:
    """Raise Failed if the Docker client or engine is too old to create an IPv6-only network."""
    fields = "{{.Client.APIVersion}} {{.Client.Version}} {{.Server.Version}}"
    # The client reports the newest API version that both sides support.
    found = re.match(r"(\d+)\.(\d+) (\S+) (\S+)", run_for_output(host, "version", "--format", fields))
    if found and (int(found[1]), int(found[2])) < IPV6_ONLY_API:
        raise Failed(
            f"network {network} has only IPv6, which needs Docker 28 or later, but the client is {found[3]} "
            f"and the engine is {found[4]}; nothing was created",
            "upgrade Docker, or use a network that also has an IPv4 subnet",
        )


def containers_on_network(network: dict[str, Any], host: str | None) -> list[str]:
    """Return the names of the containers on a Docker network, including stopped ones."""
    # For a container that never ran, Docker stores only the network's name. So filter by both name and id.
    filters = [f"--filter=network={network[key]}" for key in ("Name", "Id")]
    return run_for_output(host, "ps", "--all", "--format={{.Names}}", *filters).split()


def remove_network(network: dict[str, Any], host: str | None) -> None:
    """Remove a Docker network. Raises Failed if any container uses it."""
    name = network["Name"]
    if users := containers_on_network(network, host):
        disconnect = shlex.join(_docker_argv(host, "network", "disconnect", name, "CONTAINER"))
        raise Failed(
            f"containers use Docker's network {name}: {', '.join(users)}; it was not removed",
            f"remove them, or disconnect each one: {disconnect}",
        )
    done = run(dockernetworks.wrap_removal_command(_docker_argv(host, "network", "rm", network["Id"])))
    if done.returncode:
        raise _docker_error(done)


def meshd_networks(host: str | None) -> list[dict[str, Any]]:
    """Return the `docker network inspect` output for the Docker networks that refer to a meshd network."""
    ids = run_for_output(host, "network", "ls", "--quiet", "--filter=driver=meshd").split()
    found = json.loads(run_for_output(host, "network", "inspect", *ids)) if ids else []
    return [each for each in found if "network" in (each.get("Options") or {})]


def is_network_obsolete(client: Client, network: dict[str, Any]) -> bool:
    """Return whether a Docker network's meshd network was removed, or no longer fits it."""
    return bool(why_obsolete(client, network))


def why_obsolete(client: Client, network: dict[str, Any]) -> str:
    """Say why a Docker network can no longer stand for its meshd network, or return ""."""
    try:
        found = client.get("networks", network["Options"]["network"])
    except Failed as error:
        return error.what if isinstance(error, NotFound) else ""
    return "; ".join(_differences(network, found))


def _differences(present: dict[str, Any], found: dict[str, Any]) -> Iterator[str]:
    """Describe the fixed settings of a Docker network that contradict the cluster's network ``found``."""
    if present["Internal"] != found["internal"]:
        yield f"internal is {format_value(present['Internal'])}, not {format_value(found['internal'])}"
    if present["IPAM"].get("Driver") == "null":
        return
    gateways = dict(zip(found["subnets"], found["gateways"], strict=True))
    for pool in present["IPAM"].get("Config") or []:
        if pool["Subnet"] in found.get("retired", ()):
            continue  # meshd gives this network's containers addresses in the new subnet
        if pool["Subnet"] not in gateways:
            yield f"{pool['Subnet']} is not a subnet of {found['name']}"
        elif pool.get("Gateway", "") not in ("", gateways[pool["Subnet"]]):
            yield f"gateway is {pool['Gateway']}, not {gateways[pool['Subnet']]}"


def _docker_argv(host: str | None, *args: str) -> list[str]:
    """Return a docker command for the engine at ``host``, or for the default engine."""
    return ["docker", *(["--host", host] if host else []), *args]


def run_for_output(host: str | None, *args: str) -> str:
    """Run docker and return its output. Raises Failed."""
    done = run(_docker_argv(host, *args))
    if done.returncode:
        raise _docker_error(done)
    return done.stdout


def run(command: list[str]) -> subprocess.CompletedProcess[str]:
    """Run a docker command, and capture its output. Raises Failed if docker is not installed."""
    try:
        return subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            check=False,
        )
    except FileNotFoundError:
        raise Failed(
            "docker is not installed here", f"on a host that has Docker, run: {shlex.join(command)}"
        ) from None


def _existing_network_id(host: str | None, name: str, found: dict[str, Any]) -> str:
    """Return the id of the Docker network ``name``.

    Raises Failed if its settings differ from those of the cluster's network ``found``.
    """
    done = run(_docker_argv(host, "network", "inspect", name))
    try:
        (present,) = json.loads(done.stdout)
        options = present.get("Options") or {}
        compared = {
            "driver": (present["Driver"].partition(":")[0], "meshd"),
            "network": (options.get("network") or "none", found["name"]),
        }
        settings = list(_differences(present, found))
    except (ValueError, KeyError, TypeError, AttributeError):
        raise _docker_error(done, "docker network inspect returned nothing") from None
    differing = [
        f"{key} is {format_value(actual)}, not {format_value(wanted)}"
        for key, (actual, wanted) in compared.items()
        if actual != wanted
    ]
    differing += settings
    if differing:
        raise Failed(
            f"Docker has a different network named {name}: {'; '.join(differing)}",
            f"{shlex.join(_docker_argv(host, 'network', 'rm', name))}, or choose another name with --name",
            unchanged=True,
        )
    return str(present["Id"])


def network_create_command(found: dict[str, Any], host: str | None, name: str | None) -> list[str]:
    """Build the ``docker network create`` command for a network, given its API representation.

    Raises Failed if the name is that of one of Docker's built-in networks.
    """
    network = str(found["name"])
    if network in ("none", "host"):
        what = f"network {network} cannot be created in Docker, which has a built-in network of that name"
        raise Failed(what, f"docker run --network {network}")
    if (name or network) in BUILT_IN:
        what = f"Docker has a built-in network named {name or network}; nothing was created"
        raise Failed(what, f"choose another name for it in Docker: --name {shlex.quote(f'meshd-{network}')}")
    option = f"network={network}"
    command = _docker_argv(host, "network", "create")
    command += ["--driver", "meshd", "--ipam-driver", "meshd", "--ipam-opt", option, "--opt", option]
    subnets = [cidr for cidr in found["subnets"] if cidr not in found.get("retired", ())]
    for cidr in subnets:
        command += ["--subnet", cidr, "--gateway", found["gateways"][found["subnets"].index(cidr)]]
    if any(":" in cidr for cidr in subnets):
        command.append("--ipv6")
        if all(":" in cidr for cidr in subnets):
            command.append("--ipv4=false")
    if found["internal"]:
        command.append("--internal")
    return [*command, name or network]


def _docker_error(done: subprocess.CompletedProcess[str], otherwise: str = "") -> Failed:
    """Build an error from docker's stderr, falling back to ``otherwise`` and then to the exit status."""
    words = done.stderr
    hint = ""
    if "plugin" in words and "not found" in words:
        hint = (
            "meshd is not serving its plugin socket, or this Docker engine looks for it elsewhere: "
            "see meshctl status; rootless Docker is not supported"
        )
    elif any(phrase in words for phrase in UNREACHABLE):
        hint = "start Docker, or specify its socket: --host unix:///run/docker.sock"
    text = " ".join(words.split())
    for prefix in ("Error response from daemon:", "remote:"):
        text = text.removeprefix(prefix).strip()
    what = text[:1].lower() + text[1:] or otherwise or f"docker exited with status {done.returncode}"
    return Failed(what, hint)
