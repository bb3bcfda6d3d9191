"""``meshctl libvirt``: attaches the interfaces of a libvirt guest. systemd/libvirt-hook calls it.

An interface names its network by its script, ``<script path='/run/libvirt/meshd/NETWORK'/>``. libvirt calls
no hook between creating a tap and running the guest, but it does call that script. So the script sets the tap
down until it is attached. And where the hook is missing, so is the script, and the guest does not start.
"""

import os
import re
import shlex
import sys
import syslog
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree as ET

import click

from meshctl.commands.attach import attach
from meshctl.errors import Failed, WrongUsage
from meshctl.output import Invocation
from meshctl.setup.libvirt import enable_hook, wait_for_boot

SCRIPTS = Path("/run/libvirt/meshd")
PID_FILES = Path("/run/libvirt/qemu")
OURS = "{urn:meshd}"
OPTIONS = f"metadata/{OURS}guest/*"
METADATA = "<guest xmlns='urn:meshd'><attach network='NETWORK'>OPTIONS</attach></guest>"
FROM_LIBVIRT = ("tap", "takeover", "restored", "machine", "mac", "netns", "pid", "host", "ifname")
LOADS_STATE = {b"-incoming", b"-loadvm"}  # QEMU's options for a guest that has run before
ENDPOINT_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")  # the daemon's rule
# The elements of an interface that libvirt or QEMU carry out, whatever the tap is connected to.
HONOURED = {
    "acpi", "address", "alias", "backend", "bandwidth", "boot", "downscript", "driver", "link", "mac",
    "model", "mtu", "port", "rom", "script", "target", "teaming", "tune",
}  # fmt: skip
# XPath in an interface -> how to name the setting, and what to do. These are checked before HONOURED.
REFUSED = {
    "filterref": ("<filterref>", "remove it, and filter with meshctl policy"),
    "port[@isolated='yes']": ("<port isolated>", "remove it, and isolate the guest with meshctl policy"),
    "source/*": ("an address or route in <source>", "remove it; to reach the guest: meshctl attach --host"),
    "bandwidth/outbound": ("<bandwidth><outbound>", "remove it; only <inbound> can be limited"),
    "bandwidth/inbound[@floor]": ("a bandwidth's floor", "remove it"),
    "target[@managed='no']": ("managed='no'", "remove it, so that the endpoint ends when the guest stops"),
    ".[@trustGuestRxFilters='yes']": ("trustGuestRxFilters", "remove it; the guest can use only its own MAC"),
}


class Refused(Failed):
    """Part of the guest's XML would have no effect."""

    exit_status = 65  # tells the hook that meshctl itself works


class Interface(NamedTuple):
    """An interface of the guest that is on a meshd network."""

    network: str
    mac: str
    tap: str  # empty until the guest has started
    element: ET.Element


@click.command()
@click.argument("operation")
@click.argument("hook", type=click.Path(path_type=Path), required=False)
@click.pass_context
def libvirt(ctx: click.Context, operation: str, hook: Path | None) -> None:
    """Install libvirt's hook, or attach a guest for that hook.

    `meshctl libvirt enable` installs the hook. You need this with the RPM, and on any host with SELinux.

    The hook runs this command with its second argument as OPERATION, such as "started", and its own path as
    HOOK. The guest's XML is read from standard input.
    """
    if operation == "enable" and hook is None:
        path = enable_hook()
        restart = "next: systemctl try-restart virtqemud, or libvirtd if this host uses that"
        ctx.obj.emit({"hook": str(path)}, lambda: [f"the hook is {path}", restart])
        return
    if hook is None:
        raise WrongUsage(f"{operation!r} needs HOOK", "to install the hook: meshctl libvirt enable")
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
    uuid = Path(domain.findtext("uuid", "")).name
    migrating = SCRIPTS / f".migrating-{uuid}"
    if operation in ("restore", "release"):
        migrating.unlink(missing_ok=True)
    interfaces = [*_interfaces(domain)]
    mistakes = [*_interface_mistakes(interfaces), *_metadata_mistakes(domain, interfaces)]
    if operation not in ("migrate", "prepare", "started") or not (interfaces or mistakes):
        return
    SCRIPTS.mkdir(exist_ok=True)
    if operation == "migrate":
        migrating.touch()
        return
    # An offline migration also leaves the file, but the guest then boots. That shows only once QEMU runs.
    takeover = migrating.exists() and (operation == "prepare" or b"-incoming" in _qemu_arguments(name))
    for what, hint in mistakes:
        if not takeover:
            where = "change the XML with virsh edit, or for a saved guest with virsh managedsave-edit"
            raise Refused(f"{what}; the guest was not started", f"{hint}\n{where}")
        if operation == "started":  # a refusal would only keep the guest on its old host, just as it is
            syslog.syslog(syslog.LOG_WARNING, f"guest {name} will not start again: {what}; {hint}")
    options = {each.get("network"): shlex.split(each.text or "") for each in domain.iterfind(OPTIONS)}
    for each in interfaces:
        arguments = [each.network, "--name", name, *options.get(each.network, ())]
        with attach.make_context("attach", arguments, ctx, help_option_names=[]) as call:
            _check_options(call)
            if operation == "prepare":
                wait_for_boot(invocation.client, name, uuid)
                invocation.client.get("networks", each.network)  # fail before the guest runs
                link = SCRIPTS / f".new-{os.getpid()}"  # other guests may be starting too
                link.symlink_to(hook)
                link.replace(SCRIPTS / each.network)
            else:
                restored = not takeover and not LOADS_STATE.isdisjoint(_qemu_arguments(name))
                call.params.update(
                    tap=each.tap, mac=each.mac, takeover=takeover, restored=restored, machine=uuid
                )
                attach.invoke(call)


def _check_options(call: click.Context) -> None:
    """Raise Failed for options of ``attach`` that would otherwise fail only after the guest has started."""
    if own := [key for key in FROM_LIBVIRT if call.params[key]]:
        raise Failed(f"the guest's metadata has --{own[0]}, which libvirt decides", "remove it")
    if not ENDPOINT_NAME.fullmatch(call.params["name"]):
        raise Failed(
            f"{call.params['name']!r} is not a valid name for an endpoint; the guest was not started",
            "choose up to 63 letters, digits, '_', '.' and '-' in the guest's <metadata>: "
            + METADATA.replace("NETWORK", call.params["network"]).replace("OPTIONS", "--name NAME"),
        )


def _interfaces(domain: ET.Element) -> Iterator[Interface]:
    """Yield the guest's interfaces that name a meshd network."""
    for each in domain.iterfind("devices/interface"):
        script = Path(_attribute(each, "script", "path"))
        if script.parent == SCRIPTS:
            mac = _attribute(each, "mac", "address")
            yield Interface(script.name, mac, _attribute(each, "target", "dev"), each)


def _interface_mistakes(interfaces: list[Interface]) -> Iterator[tuple[str, str]]:
    """Yield an error and a hint for each setting of the interfaces that would not take effect."""
    for each in interfaces:
        subject = f"the interface on network {each.network}"
        if each.element.get("type") != "ethernet":
            yield f"{subject} must have type='ethernet'", "change its type, and remove its <source>"
        for path, (setting, hint) in REFUSED.items():
            if each.element.find(path) is not None:
                yield f"meshd does not support {setting} in {subject}", hint
        for child in each.element:
            if child.tag not in HONOURED and child.tag not in REFUSED:
                yield f"meshd does not support <{child.tag}> in {subject}", "remove it"


def _metadata_mistakes(domain: ET.Element, interfaces: list[Interface]) -> Iterator[tuple[str, str]]:
    """Yield an error and a hint for each part of the metadata that is meant for meshd, but would be lost."""
    networks = {each.network for each in interfaces}
    form = f"write {METADATA}"
    for top in domain.iterfind("metadata/*"):
        if top.tag == f"{OURS}guest":
            if top.attrib or any(text and text.strip() for text in (top.text, *(each.tail for each in top))):
                yield "the guest's metadata has options outside <attach>", form
        elif top.tag.startswith(OURS) or _is_meant_for_meshd(top, networks):
            namespace, _, tag = top.tag.lstrip("{").rpartition("}")
            yield f"meshd does not read <{tag} xmlns='{namespace}'> in the guest's metadata", form
    seen = set()
    for each in domain.iterfind(OPTIONS):
        tag = each.tag.rpartition("}")[2]
        network = each.get("network")
        if tag != "attach" or each.keys() != ["network"] or len(each):
            yield f"<{' '.join([tag, *each.keys()])}> in the guest's metadata has the wrong form", form
        elif network in seen:
            yield f"the guest's metadata has a second <attach> for network {network!r}", "merge the two"
        elif network not in networks:
            what = f"the guest's metadata has options for network {network!r}, but no interface is on it"
            yield what, f"remove them, or give an interface <script path='{SCRIPTS}/{network}'/>"
        seen.add(network)


def _is_meant_for_meshd(top: ET.Element, networks: set[str]) -> bool:
    """Return whether metadata in another namespace is a mistyped one of ours, and not another program's."""
    if re.fullmatch(r"(?i)\{(urn:)?meshd\b.*\}guest", top.tag):
        return True
    return any(each.tag.endswith("}attach") and each.get("network") in networks for each in top.iter())


def _attribute(parent: ET.Element, tag: str, name: str) -> str:
    return next((each.get(name, "") for each in parent.iterfind(tag)), "")


def _qemu_arguments(name: str) -> list[bytes]:
    pid = int((PID_FILES / f"{name}.pid").read_text())
    return Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
