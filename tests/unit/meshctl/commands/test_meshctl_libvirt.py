"""Which guests libvirt's hook stops. tests/real/runtimes/test_real_libvirt.py has the guests that it attaches."""

import os
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from meshctl.client import Client
from meshctl.commands import libvirt
from meshctl.errors import Failed
from meshctl.main import cli
from meshctl.setup import libvirt as setup
from meshctl.setup import systemd

HOOK = Path(__file__).parents[4] / "systemd/libvirt-hook"
LINE = "<script path='/run/libvirt/meshd/vms'/>"
OPERATIONS = (
    "prepare",
    "start",
    "started",
    "stopped",
    "release",
    "migrate",
    "restore",
    "reconnect",
    "attach",
)


ATTACH = "<attach network='vms'>--label role=db</attach>"


def domain(line=LINE, kind="'ethernet'", options="", metadata=None, name="vm1"):
    interface = f"<interface type={kind}><mac address='52:54:00:00:00:01'/>\n{line}\n</interface>"
    if metadata is None:
        metadata = f"<guest xmlns='urn:meshd'>{options}</guest>"
    head = f"<name>{name}</name><uuid>1</uuid><metadata>{metadata}</metadata>"
    return f"<domain>{head}\n<devices>{interface}</devices></domain>"


def run_hook(folder, meshctl, operation, xml):
    (folder / "meshctl").write_text(f"#!/bin/sh\n{meshctl}\n")
    (folder / "meshctl").chmod(0o755)
    path = {"PATH": f"{folder}:{os.environ['PATH']}"}
    command = [HOOK, "vm1", operation, "begin", "-"]
    done = subprocess.run(command, input=xml, env=path, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Run `meshctl libvirt` on a host whose daemon is ready, and knows every network."""
    monkeypatch.setattr(libvirt, "SCRIPTS", tmp_path / "scripts")
    monkeypatch.setattr(systemd, "is_first_start_pending", lambda: False)
    monkeypatch.setattr(Client, "get", lambda *_: {})

    def invoke(xml, operation="prepare"):
        xml = xml.replace("/run/libvirt/meshd", str(libvirt.SCRIPTS))
        command = ["--socket", str(tmp_path / "none"), "libvirt", operation, str(HOOK)]
        return CliRunner().invoke(cli, command, input=xml)

    return invoke


@pytest.mark.parametrize("operation", OPERATIONS)
def test_broken_meshctl_fails_only_the_start_of_meshds_own_guests(tmp_path, operation):
    broken = "echo output; exit 3"
    for other in (
        domain(line="<script path='/etc/qemu-ifup'/>", metadata=""),
        domain(line="", metadata=f"<old xmlns='urn:other'><![CDATA[\n{domain()}\n]]></old>"),
        domain(line="", name="meshd"),
        "<meshd",
        "",
    ):
        assert run_hook(tmp_path, broken, operation, other) == (0, "")
    status = 3 if operation in ("prepare", "started", "release", "migrate") else 0
    assert run_hook(tmp_path, broken, operation, domain()) == (status, "")


def test_hook_passes_on_the_refusal_of_metadata_without_an_interface(tmp_path):
    refusing = f"exit {libvirt.Refused.exit_status}"
    assert run_hook(tmp_path, refusing, "prepare", domain(line="", options=ATTACH)) == (1, "")


def test_script_refuses_another_path():
    done = subprocess.run([HOOK, "missing0"], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "spell it <script path='/run/libvirt/meshd/NETWORK'/>" in done.stderr


@pytest.mark.parametrize(("xml", "error"), [
    (domain()[:-5], "XML is not valid"),
    (domain(kind="'bridge'"), "must have type='ethernet'"),
    (domain(kind="'ethernet' trustGuestRxFilters='yes'"), "trustGuestRxFilters"),
    (domain(f"{LINE}<filterref filter='a'/>"), "<filterref> in the interface on network vms"),
    (domain(f"{LINE}<port isolated='yes'/>"), "<port isolated>"),
    (domain(f"{LINE}<vlan><tag id='7'/></vlan>"), "<vlan>"),
    (domain(f"{LINE}<ip address='192.0.2.1'/>"), "<ip>"),
    (domain(f"{LINE}<source><route address='192.0.2.0'/></source>"), "meshctl attach --host"),
    (domain(f"{LINE}<bandwidth><outbound average='1'/></bandwidth>"), "<outbound>"),
    (domain(f"{LINE}<bandwidth><inbound floor='1'/></bandwidth>"), "floor"),
    (domain(f"{LINE}<target dev='tap0' managed='no'/>"), "managed='no'"),
    (domain(f"{LINE}<future/>"), "<future>"),
    (domain(metadata=f"<guest xmlns='urn:mesh'>{ATTACH}</guest>"), "<guest xmlns='urn:mesh'>"),
    (domain(metadata="<guest xmlns='URN:meshd/1'><atach/></guest>"), "xmlns='URN:meshd/1'"),
    (domain(metadata=f"<vm xmlns='urn:meshd'>{ATTACH}</vm>"), "<vm xmlns='urn:meshd'>"),
    (domain(metadata=ATTACH.replace("network", "xmlns='urn:meshd' network")), "<attach xmlns="),
    (domain(metadata="<guest xmlns='urn:meshd' label='a=b'/>"), "outside <attach>"),
    (domain(options="--label a=b"), "outside <attach>"),
    (domain(options="<attach network='vms'/>--label a=b"), "outside <attach>"),
    (domain(options=ATTACH.replace("attach", "atach")), "<atach network>"),
    (domain(options=ATTACH.replace("network", "net")), "<attach net>"),
    (domain(options="<attach network='vms' label='a=b'/>"), "<attach network label>"),
    (domain(options="<attach network='vms'><label>a=b</label></attach>"), "wrong form"),
    (domain(options=ATTACH * 2), "second <attach>"),
    (domain(options="<attach network='typo'>--alias db</attach>"), "network 'typo', but no interface"),
    (domain(line="", options=ATTACH), "network 'vms', but no interface"),
    (domain(options="<attach network='vms'>--alias 'db</attach>"), "No closing quotation"),
    (domain(options="<attach network='vms'>--takeover</attach>"), "--takeover, which libvirt decides"),
    (domain(options="<attach network='vms'>--ifname eth1</attach>"), "--ifname, which libvirt decides"),
    (domain(options="<attach network='vms'>--lable a=b</attach>"), "--lable"),
    (domain(options="<attach network='vms'>--help</attach>"), "--help"),
    (domain(name="Windows 10"), "<attach network='vms'>--name NAME</attach>"),
])  # fmt: skip
def test_mistake_in_the_xml_is_refused_before_the_guest_starts(run, xml, error):
    done = run(xml)
    assert done.exit_code
    assert error in done.output
    assert not (libvirt.SCRIPTS / "vms").exists()


@pytest.mark.parametrize("xml", [
    domain(f"{LINE}<port isolated='no'/><link state='down'/><bandwidth><inbound average='1'/></bandwidth>"),
    domain(options=f"\n  <!-- a comment -->\n  {ATTACH}\n"),
    domain(metadata=f"<m:guest xmlns:m='urn:meshd'>{ATTACH}</m:guest>"),
    domain(metadata="<guest xmlns='urn:other'><attach network='lan'/></guest><a xmlns='urn:meshd-tools'/>"),
    domain(name="Windows 10", options="<attach network='vms'>--name win10</attach>"),
    domain().replace("</devices>", "<interface type='bridge'><filterref filter='a'/></interface></devices>"),
])  # fmt: skip
def test_valid_xml_gets_its_script(run, xml):
    assert run(xml).exit_code == 0
    assert (libvirt.SCRIPTS / "vms").readlink() == HOOK


def test_other_guest_is_never_refused(run):
    metadata = f"<guest xmlns='urn:other'>{ATTACH}</guest><guest xmlns='urn:meshd'/>"
    assert run(domain("<filterref filter='a'/>", metadata=metadata, name="Windows 10")).exit_code == 0
    assert not libvirt.SCRIPTS.exists()


@pytest.mark.parametrize("is_live", [True, False])
def test_mistake_is_only_logged_in_a_live_migration(run, monkeypatch, is_live):
    logged = []
    monkeypatch.setattr(libvirt.syslog, "syslog", lambda _, line: logged.append(line))
    monkeypatch.setattr(libvirt, "_qemu_arguments", lambda _: [b"-incoming"] * is_live)
    xml = domain(line="", options=ATTACH)
    statuses = [run(xml, operation).exit_code for operation in ("migrate", "prepare", "started")]
    assert statuses == [0, 0, 0 if is_live else libvirt.Refused.exit_status]
    assert ["no interface is on it" in line for line in logged] == [True] * is_live


@pytest.mark.parametrize(
    ("autostarts", "is_queued", "waits"), [(True, False, False), (True, True, True), (False, False, True)]
)
def test_only_libvirts_autostart_is_put_off_until_the_daemon_has_started(
    run, monkeypatch, tmp_path, autostarts, is_queued, waits
):
    def systemd_run(*_, hint):
        if is_queued:
            raise Failed("the unit already exists")

    monkeypatch.setattr(systemd, "is_first_start_pending", lambda: True)
    monkeypatch.setattr(systemd, "run_command", systemd_run)
    monkeypatch.setattr(setup, "AUTOSTART", tmp_path)
    if autostarts:
        (tmp_path / "vm1.xml").touch()
    done = run(domain())
    assert (done.exit_code == 0, "systemd will start vm1" in done.output) == (waits, not waits)


@pytest.mark.parametrize("is_packaged", [True, False])
def test_enable_leaves_exactly_one_hook(tmp_path, monkeypatch, is_packaged):
    monkeypatch.setattr(setup, "PACKAGED_HOOK", tmp_path / "meshd")
    monkeypatch.setattr(setup, "LOCAL_HOOK", tmp_path / "meshd-local")
    if is_packaged:
        setup.PACKAGED_HOOK.symlink_to(HOOK)
    assert CliRunner().invoke(cli, ["libvirt", "enable"]).exit_code == 0
    (hook,) = tmp_path.iterdir()
    assert hook.read_text() == HOOK.read_text()
    assert os.access(hook, os.X_OK)
