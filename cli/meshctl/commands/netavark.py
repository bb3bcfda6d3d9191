"""``meshctl netavark``: the plugin for netavark, the network backend of podman 5 and later.

It translates between netavark's JSON (see netavark's plugin-API.md) and CNI's, so that the daemon handles
these containers like any others.
"""

import json
import os
import posix
import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from meshcni import plugin as cni
from meshctl import __version__
from meshctl.commands import podman
from meshctl.commands.cni import NAME, directory_option, install_plugin
from meshctl.errors import CommandError, Failed, os_error_text
from meshctl.group import SuggestingGroup
from meshctl.output import Invocation

API_VERSION = "1.0.0"
CNI_VERSION = "1.0.0"
SETTINGS = "meshd/netavark"  # netavark's key in the CNI configuration (meshd/runtimes/cni/config.py)
CONTAINER_OPTIONS = ("allow", "metric")  # valid KEYs in `podman run --network NAME:KEY=VALUE`
LABEL = "label."  # the prefix of the options that set a label


@click.group(cls=SuggestingGroup)
def netavark() -> None:
    """Install the netavark plugin for podman 5 and later."""


@netavark.command()
@directory_option(
    "/usr/local/lib/netavark",
    "Directory in which netavark looks for plugins (netavark_plugin_dirs in containers.conf).",
)
@click.pass_obj
def install(invocation: Invocation, directory: Path) -> None:
    """Install or upgrade meshd's netavark plugin."""
    script = f'#!/bin/sh\nexec {shlex.join(meshctl_command_line())} netavark plugin "$@"\n'
    install_plugin(invocation, script.encode(), directory)


def meshctl_command_line() -> list[str]:
    """Return a command line that runs this meshctl from any directory."""
    program = Path(sys.argv[0]).resolve()
    return [sys.executable, "-m", "meshctl"] if program.name == "__main__.py" else [str(program)]


@netavark.command("plugin", hidden=True)
@click.argument("verb", type=click.Choice(["create", "setup", "teardown", "info"]))
@click.argument("netns", default="")
@click.pass_obj
@click.pass_context
def serve(ctx: click.Context, invocation: Invocation, verb: str, netns: str) -> None:
    """Handle a request from netavark, with JSON on standard input and output."""
    try:
        asked = json.load(sys.stdin) if verb != "info" else {}
        match verb:
            case "create":
                answer = podman.create_network(invocation.client, asked)
            case "setup":
                answer = status(json.loads(run_cni_operation("ADD", asked, netns, invocation.socket)), asked)
            case "teardown":
                run_cni_operation("DEL", asked, netns, invocation.socket)
                return
            case _:
                answer = {"version": __version__, "api_version": API_VERSION}
    except (CommandError, cni.CniError, OSError, ValueError, KeyError, TypeError) as error:
        click.echo(json.dumps({"error": _error_line(error)}))
        ctx.exit(1)
    click.echo(json.dumps(answer))


def run_cni_operation(command: str, asked: dict[str, Any], netns: str, api: str) -> str:
    """Run a CNI operation. This process may be in the container's network namespace afterwards.

    Raises the CNI plugin's CniError, or OSError.
    """
    network = asked["network"]
    options = asked["network_options"]
    variables = {
        "CNI_COMMAND": command,
        "CNI_CONTAINERID": asked["container_id"],
        "CNI_NETNS": netns,
        "CNI_IFNAME": options["interface_name"],
        "CNI_ARGS": f"IgnoreUnknown=1;K8S_POD_NAME={asked.get('container_name') or ''}",
    }
    posix.environ.update({key.encode(): os.fsencode(value) for key, value in variables.items()})
    config = {
        "cniVersion": CNI_VERSION,
        "name": network["name"],
        "type": NAME,
        "network": (network.get("options") or {}).get("network", network["name"]),
        "socket": str(Path(api).absolute().with_name("cni.sock")),
        "runtimeConfig": {
            "portMappings": list(to_cni_port_mappings(asked.get("port_mappings") or [])),
            "ips": options.get("static_ips") or [],
            "mac": options.get("static_mac") or "",
            "aliases": options.get("aliases") or [],
        },
        # Only ADD reads the options, so that an invalid option cannot make a teardown fail.
        **(_to_cni_config(network, options.get("options") or {}) if command == "ADD" else {SETTINGS: {}}),
    }
    return cni.COMMANDS[command](config, json.dumps(config).encode()).decode()


def _to_cni_config(network: dict[str, Any], options: dict[str, str]) -> dict[str, Any]:
    """Convert podman's network routes and per-container options to CNI configuration keys. Raises Failed."""
    labels = {key.removeprefix(LABEL): value for key, value in options.items() if key.startswith(LABEL)}
    if unknown := sorted(key for key in options.keys() - {*CONTAINER_OPTIONS} if not key.startswith(LABEL)):
        raise Failed(
            f"--network {network['name']}:{unknown[0]}=: meshd has no such option",
            "besides podman's ip, ip6, mac, alias and interface_name, "
            f"the options are {', '.join(CONTAINER_OPTIONS)} and {LABEL}KEY",
        )
    metric = options.get("metric", (network.get("options") or {}).get("metric"))
    return {
        # Users write allow=a+b, because podman would split allow=a,b into two options.
        "allow": re.split(r"[+,]", options["allow"]) if "allow" in options else [],
        SETTINGS: {
            "metric": None if metric is None else podman.parse_metric_option(metric),
            "routes": network.get("routes") or [],
            **({"labels": labels} if labels else {}),
        },
    }


def to_cni_port_mappings(mappings: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Convert podman's port mappings to CNI's, which have one port and one protocol each."""
    for mapping in mappings:
        for protocol in (mapping.get("protocol") or "tcp").split(","):
            for offset in range(mapping.get("range") or 1):
                yield {
                    "hostPort": mapping["host_port"] + offset,
                    "containerPort": mapping["container_port"] + offset,
                    "protocol": protocol,
                    "hostIP": mapping.get("host_ip") or "",
                }


def status(result: dict[str, Any], asked: dict[str, Any]) -> dict[str, Any]:
    """Convert a CNI result to the response that netavark expects from `setup`."""
    name = asked["network_options"]["interface_name"]
    mac = next(each["mac"] for each in result["interfaces"] if each["name"] == name and each.get("sandbox"))
    subnets = [
        {"ipnet": ip["address"], **({"gateway": ip["gateway"]} if ip.get("gateway") else {})}
        for ip in result["ips"]
    ]
    dns = result.get("dns") or {}
    return {
        "dns_search_domains": dns.get("search") or [],
        "dns_server_ips": dns.get("nameservers") or [],
        "interfaces": {name: {"mac_address": mac, "subnets": subnets}},
    }


def _error_line(error: Exception) -> str:
    """Return an error as one line, with its hint."""
    match error:
        case CommandError():
            return f"{error} ({error.hint})" if error.hint else str(error)
        case cni.CniError():
            return f"{error.msg} ({error.details})" if error.details else error.msg
        case OSError():
            return os_error_text(error)
        case _:
            return f"the request does not follow netavark's plugin API: {type(error).__name__} {error}"
