"""``meshctl libvirt``: attaches the interfaces of a libvirt guest. systemd/libvirt-hook calls it.

An interface names its network by its script, ``<script path='/run/libvirt/meshd/NETWORK'/>``. libvirt calls
no hook between creating a tap and running the guest, but it does call that script. So the script sets the tap
down until it is attached. And where the hook is missing, so is the script, and the guest does not start.
"""

import os
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree as ET

import click

from meshctl.commands.attach import attach
from meshctl.errors import Failed
from meshctl.output import Invocation

SCRIPTS = Path("/run/libvirt/meshd")
PID_FILES = Path("/run/libvirt/qemu")
OPTIONS = "metadata/{urn:meshd}guest/*"
FROM_LIBVIRT = ("tap", "takeover", "mac")


class Interface(NamedTuple):
    """An interface of the guest that is on a meshd network."""

    network: str
    mac: str
    tap: str  # empty until the guest has started
    options: list[str]


@click.command()
@click.argument("operation")
@click.argument("hook", type=click.Path(path_type=Path))
@click.pass_context
def libvirt(ctx: click.Context, operation: str, hook: Path) -> None:
    """Attach a libvirt guest. libvirt's hook runs this command.

    OPERATION is the hook's second argument, such as "started", and HOOK is its own path. The guest's XML is
    read from standard input.
    """
    try:
        domain = ET.parse(sys.stdin.buffer).getroot()  # noqa: S314 (libvirt wrote it)
        _run_operation(ctx, operation, hook, domain)
    except (ET.ParseError, ValueError) as error:
        raise Failed(f"the guest's XML is not valid: {error}") from None
    except OSError as error:
        raise Failed(f"{error.filename}: {error.strerror}", "this command is for libvirt's hook") from None


def _run_operation(ctx: click.Context, operation: str, hook: Path, domain: ET.Element) -> None:
    invocation: Invocation = ctx.obj
    name = domain.findtext("name", "")
    migrating = SCRIPTS / f".migrating-{Path(domain.findtext('uuid', '')).name}"
    if operation in ("restore", "release"):
        migrating.unlink(missing_ok=True)
    if operation not in ("migrate", "prepare", "started") or not (interfaces := [*_interfaces(domain)]):
        return
    SCRIPTS.mkdir(exist_ok=True)
    if operation == "migrate":
        migrating.touch()
        return
    for each in interfaces:
        arguments = [each.network, "--name", name, *each.options]
        with attach.make_context("attach", arguments, ctx) as call:
            if own := [key for key in FROM_LIBVIRT if call.params[key]]:
                raise Failed(f"the guest's metadata has --{own[0]}, which libvirt decides", "remove it")
            if operation == "prepare":
                invocation.client.get("networks", each.network)  # fail before the guest runs
                link = SCRIPTS / f".new-{os.getpid()}"  # other guests may be starting too
                link.symlink_to(hook)
                link.replace(SCRIPTS / each.network)
            else:
                # An offline migration also leaves the file, but the guest then boots.
                takeover = migrating.exists() and _is_loading_state(name)
                call.params.update(tap=each.tap, mac=each.mac, takeover=takeover)
                attach.invoke(call)


def _interfaces(domain: ET.Element) -> Iterator[Interface]:
    """Yield the guest's interfaces that name a meshd network. Raises Failed, or ValueError for bad quotes."""
    options = {each.get("network", ""): shlex.split(each.text or "") for each in domain.iterfind(OPTIONS)}
    unused = set(options)
    for interface in domain.iterfind("devices/interface"):
        script = Path(_attribute(interface, "script", "path"))
        if script.parent != SCRIPTS:
            continue
        if interface.get("type") != "ethernet":
            raise Failed(f"the interface with the script {script} must have type='ethernet'")
        unused.discard(script.name)
        mac = _attribute(interface, "mac", "address")
        yield Interface(
            script.name, mac, _attribute(interface, "target", "dev"), options.get(script.name, [])
        )
    if unused:
        raise Failed(
            f"the guest's metadata has options for network {min(unused)!r}, but no interface is on it"
        )


def _attribute(parent: ET.Element, tag: str, name: str) -> str:
    return next((each.get(name, "") for each in parent.iterfind(tag)), "")


def _is_loading_state(name: str) -> bool:
    """Return whether a guest's QEMU waits for the state of a guest that has run before."""
    pid = int((PID_FILES / f"{name}.pid").read_text())
    return b"-incoming" in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
