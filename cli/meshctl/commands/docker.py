"""``meshctl docker``: runs ``docker network create`` with the right options for a meshd network."""

import json
import shlex
import subprocess
from typing import Any

import click

from meshctl.client import Client
from meshctl.errors import Failed
from meshctl.group import Group
from meshctl.output import Invocation
from meshctl.params import NETWORK, WORD
from meshctl.report import note
from meshctl.table import printable

BUILT_IN = ("bridge", "none", "host")
"""Docker's built-in networks. meshd also has a ``bridge``, but its ``none`` and ``host`` are only names."""


@click.group(cls=Group)
def docker() -> None:
    """Make the cluster's networks available to Docker."""


@docker.command()
@click.argument("network", type=NETWORK)
@click.option("--host", type=WORD, metavar="URL", help="Docker engine to connect to, as in docker --host.")
@click.option("--name", type=WORD, help="Name of the network in Docker.  [default: NETWORK]")
@click.pass_obj
def create(invocation: Invocation, network: str, host: str | None, name: str | None) -> None:
    """Create a Docker network for NETWORK on this host.

    Run this on every host that will have containers on NETWORK, and then start them with `docker run
    --network NETWORK`. It is not an error if Docker already has the network.
    """
    found = Client(invocation.socket).get("networks", network)
    command = command_line(found, host, name)
    done = _run(command)
    network_id = done.stdout.strip()
    if done.returncode and "already exists" in done.stderr:
        network_id = _existing(command, found)
        note(f"Docker knows network {found['name']} already, as {command[-1]}")
    elif done.returncode:
        raise _failed(done.stderr, f"docker ended with status {done.returncode}")
    made = {"network": found["name"], "id": network_id, "name": command[-1], "command": command}
    invocation.emit(made, lambda: [network_id])


def _run(command: list[str]) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise Failed("docker is not installed here", f"where it is: {shlex.join(command)}") from None


def _existing(command: list[str], found: dict[str, Any]) -> str:
    """Return the id of the existing Docker network that has the name in ``command``.

    Raises Failed if it differs from the network that ``command`` would have created.
    """
    name = command[-1]
    done = _run([*command[: command.index("create")], "inspect", name])
    try:
        (present,) = json.loads(done.stdout)
        options = present.get("Options") or {}
        compared = {
            "driver": (present["Driver"].partition(":")[0], "meshd"),
            "network": (options.get("network"), found["name"]),
            "internal": (present["Internal"], found["internal"]),
        }
        subnets = [each["Subnet"] for each in present["IPAM"].get("Config") or []]
    except (ValueError, KeyError, TypeError, AttributeError):
        raise _failed(done.stderr, "docker network inspect gave no answer") from None
    differing = [
        f"{key} is {printable(actual)}, not {printable(wanted)}"
        for key, (actual, wanted) in compared.items()
        if actual != wanted
    ]
    strange = [subnet for subnet in subnets if subnet not in found["subnets"]]
    differing += [f"{subnet} is no subnet of {found['name']}" for subnet in strange]
    if differing:
        raise Failed(
            f"Docker has another network {name}: {'; '.join(differing)}; nothing was changed",
            f"docker network rm {name}, or choose another name for this one: --name",
        )
    return str(present["Id"])


def command_line(found: dict[str, Any], host: str | None, name: str | None) -> list[str]:
    """Build the ``docker network create`` command for a network, given its API representation.

    Raises Failed if the name is that of one of Docker's built-in networks.
    """
    network = str(found["name"])
    if network in ("none", "host"):
        what = f"network {network} is only a name: Docker has one of its own"
        raise Failed(what, f"docker run --network {network}")
    if (name or network) in BUILT_IN:
        what = f"Docker has a network {name or network} of its own; nothing was made"
        raise Failed(what, f"--name says what it is to call this one: --name meshd-{network}")
    option = f"network={network}"
    command = ["docker", *(["--host", host] if host else []), "network", "create"]
    command += ["--driver", "meshd", "--ipam-driver", "meshd", "--ipam-opt", option, "--opt", option]
    for cidr, gateway in zip(found["subnets"], found["gateways"], strict=True):
        command += ["--subnet", cidr, "--gateway", gateway]
    if any(":" in cidr for cidr in found["subnets"]):
        command.append("--ipv6")
    if found["internal"]:
        command.append("--internal")
    return [*command, name or network]


def _failed(words: str, otherwise: str) -> Failed:
    """Build an error from Docker's message, or from ``otherwise`` if Docker printed none."""
    hint = ""
    if "plugin" in words and "not found" in words:
        hint = "meshd's plugin socket is not served, or not where this engine looks: meshctl status says why"
    elif "Cannot connect to the Docker daemon" in words:
        hint = "start Docker, or name its socket: --host unix:///run/docker.sock"
    text = " ".join(words.split())
    for prefix in ("Error response from daemon:", "remote:"):
        text = text.removeprefix(prefix).strip()
    return Failed(text[:1].lower() + text[1:] or otherwise, hint)
