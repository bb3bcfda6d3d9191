"""A daemon keeps working when an upgrade or a removal changes its files, even libraries it has not loaded yet."""

import importlib.util
import os
import shutil
from pathlib import Path

import pytest

from meshctl.lab.files import ROOT
from tests.lab.cnitools import Runtime

INSTALLED = (
    "meshd", "attr", "attrs", "cryptography", "h11", "idna", "msgpack", "msgspec", "outcome",
    "prometheus_client", "pyroute2", "sniffio", "sortedcontainers", "structlog", "trio",
)  # fmt: skip


@pytest.fixture
def installation(lab2):
    """Run the first host's daemon from a folder with meshd and its libraries, as the Debian package does."""
    host, folder = lab2.hosts[0], ROOT / f"installed-{lab2.id}"
    try:
        for name in INSTALLED:
            shutil.copytree(Path(importlib.util.find_spec(name).origin).parent, folder / name)
        host.stop()
        host.start(folder / "meshd")
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def upgrade(folder):
    """Replace every module with one that ends the process."""
    for file in folder.rglob("*.py"):
        file.with_suffix(".new").write_text("import os; os._exit(99)")
        os.replace(file.with_suffix(".new"), file)


@pytest.mark.parametrize("change", [upgrade, pytest.param(shutil.rmtree, marks=pytest.mark.long)])
def test_features_are_first_used_after_the_files_have_changed(
    lab2, installation, attach, new_network, change
):
    one, two = lab2.hosts
    change(installation)

    network = new_network()
    here, there = attach(one, network), attach(two, network)
    one.wait_rows(there.mac)
    traced = two.meshctl(
        "trace", there.endpoint["name"], here.endpoint["name"]
    )  # needs pyroute2 on both hosts
    assert traced.returncode == 0, traced.stdout + traced.stderr
    assert "meshd_ready 1" in two.get("report", all="1")[one.name]["metrics.txt"]
    assert "/v1/apply" in one.get("openapi.json")["paths"]
    runtime = Runtime(one, network)
    assert runtime.add("late", f"/run/netns/{lab2.container(network)}")["ips"]
    runtime.delete("late")
    assert "Traceback" not in one.log.read_text()
