"""libvirt's hook leaves other guests alone. tests/real/runtimes/test_real_libvirt.py has the guests that it attaches."""

import os
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from meshctl.commands import libvirt
from meshctl.main import cli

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


def domain(line=LINE, kind="ethernet", options=""):
    interface = f"<interface type='{kind}'><mac address='52:54:00:00:00:01'/>{line}</interface>"
    metadata = f"<metadata><guest xmlns='urn:meshd'>{options}</guest></metadata>"
    return f"<domain><name>vm1</name><uuid>1</uuid>{metadata}<devices>{interface}</devices></domain>"


@pytest.mark.parametrize("operation", OPERATIONS)
def test_broken_meshctl_fails_only_the_start_of_meshds_own_guests(tmp_path, operation):
    (tmp_path / "meshctl").write_text("#!/bin/sh\necho output; exit 3\n")
    (tmp_path / "meshctl").chmod(0o755)

    def run(xml):
        path = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
        command = [HOOK, "vm1", operation, "begin", "-"]
        done = subprocess.run(command, input=xml, env=path, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout

    assert run(domain(line="<script path='/etc/qemu-ifup'/>")) == (0, "")
    assert run(domain()) == (0 if operation in ("start", "stopped", "reconnect", "attach") else 3, "")


@pytest.mark.parametrize(("xml", "error"), [
    (domain()[:-5], "XML is not valid"),
    (domain(kind="bridge"), "must have type='ethernet'"),
    (domain(options="<attach network='typo'>--alias db</attach>"), "network 'typo', but no interface"),
    (domain(options="<attach network='vms'>--alias 'db</attach>"), "No closing quotation"),
    (domain(options="<attach network='vms'>--takeover</attach>"), "--takeover, which libvirt decides"),
    (domain(options="<attach network='vms'>--lable a=b</attach>"), "--lable"),
])  # fmt: skip
def test_mistake_in_the_xml_is_refused_before_the_guest_starts(tmp_path, monkeypatch, xml, error):
    monkeypatch.setattr(libvirt, "SCRIPTS", tmp_path / "scripts")
    xml = xml.replace("/run/libvirt/meshd", str(libvirt.SCRIPTS))
    done = CliRunner().invoke(
        cli, ["--socket", str(tmp_path / "none"), "libvirt", "prepare", str(HOOK)], input=xml
    )
    assert done.exit_code
    assert error in done.output
    assert not (libvirt.SCRIPTS / "vms").exists()
