"""`meshctl trace` with podman, which does not tell meshd that a container is paused."""

import json
import shlex
import sys
import tempfile
from pathlib import Path

import pytest

from meshctl.lab.host import SETTLE_S, wait_for
from tests.real.rigs.realtools import NAME, Place, Podman
from tests.real.rigs.runtimehost import fetch

pytestmark = pytest.mark.long


def test_a_paused_container_is_found_by_its_cgroup(lab, image):
    host, client = lab.hosts[0], lab.container("app")
    host.json("network", "create", "pink")
    host.json("attach", "pink", "--netns", f"/run/netns/{client}", "--name", "app")
    meshctl = (str(Path(sys.executable).with_name("meshctl")), "--socket", str(host.socket), "-o", "json")
    with tempfile.TemporaryDirectory(prefix="podman-") as folder, Place(host, Path(folder), "pink") as place:
        podman = Podman(place, image)
        server = "echo page >/tmp/index.html; exec busybox httpd -f -h /tmp"
        podman.run("run", "-d", "--network", "pink", "--name", "web", NAME, "/bin/sh", "-c", server)
        try:
            (address,) = [
                e["ips"][0].partition("/")[0] for e in place.endpoints("pink") if e["name"] == "web"
            ]

            def trace():
                return json.loads(
                    place.run(*meshctl, "trace", "app", address, "--port", "80", check=False).stdout
                )

            wait_for("the page", SETTLE_S, lambda: fetch(client, address) == "page")
            assert not {step["state"] for step in trace()["steps"]} & {"wrong", "warn"}
            podman.run("pause", "web")
            assert not fetch(client, address)
            found = trace()
            assert "web is paused" in found["verdict"]
            program, *arguments = shlex.split(found["steps"][-1]["command"])
            assert program == "podman"
            podman.run(*arguments)
            assert fetch(client, address) == "page"
        finally:
            podman.run("unpause", "web", check=False)
            podman.run("rm", "-f", "-t", "0", "web")
