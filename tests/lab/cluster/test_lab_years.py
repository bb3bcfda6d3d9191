"""A cluster of real daemons outlives several generations of hosts (tests/support/years.py)."""

import json
import os
import shutil
import subprocess
import tempfile
from contextlib import ExitStack, closing
from random import Random

import pytest

from meshctl.client import Client
from meshctl.errors import CommandError
from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import OPERATOR_CODE
from meshd.core.plan.names import NAME_SERVERS
from tests.lab import dnssite
from tests.lab.keytools import plug, set_up_anew
from tests.lab.labtools import reinstall
from tests.support.sockets import Server, answers
from tests.support.years import RefusedError, Years, address_of

GENERATIONS = 4 if os.environ.get("MESHD_SOAK") == "1" else 1
NEW_BOOT_ID = """
mount --make-rslave /proc  # or this machine might see the new id too
file=$(mktemp -p /run/meshd)
cat /proc/sys/kernel/random/uuid >"$file"
chmod a+r "$file"
mount --bind "$file" /proc/sys/kernel/random/boot_id
"""


def copy(source, target):
    subprocess.run(["cp", "-a", f"{source}/.", target], check=True)


class Machine:
    def __init__(self, host, backups, servers):
        self.host = host
        self.name = host.name
        self.backups = backups
        self.servers = servers
        self.containers = {}  # their namespaces, by name

    async def init(self):
        lab = self.host.lab
        (lab.dir / OPERATOR_CODE).write_text(lab._write_config(self.host, "init")["operator_code"])
        await self.boot()

    async def join(self, member):
        set_up_anew(self.host, member.host.json("token")["token"])
        await self.boot()

    async def use_new_token(self, member):
        self.host.json("join", member.host.json("token")["token"])

    async def boot(self, backup=None):
        if backup:
            reinstall(self.host)
            copy(backup, self.host.dir / "state")
        plug(self.host, True)
        self.host.start()

    def switch_off(self):
        """Lose all that a power cut loses, and have a new boot id at the next start."""
        host = self.host
        host.kill()
        plug(host, False)
        for link in json.loads(host.run("ip", "-j", "link").stdout):
            if link["ifname"].startswith("m"):
                host.run("ip", "link", "del", link["ifname"])
        wires.nft(host.ns, "flush ruleset")
        shutil.rmtree(host.dir / "run" / "state", ignore_errors=True)
        host.run("sh", "-ec", NEW_BOOT_ID).check_returncode()

    def back_up(self):
        backup = tempfile.mkdtemp(dir=self.backups)
        copy(self.host.dir / "state", backup)
        return backup

    async def ask(self, method, path, body=None):
        try:
            return json.loads(Client(str(self.host.socket))._exchange(method, f"/v1/{path}", body)[1])
        except CommandError as error:
            raise RefusedError(f"{self.name}: {error}; {error.hint}") from error

    async def expel(self, host):
        failed = (each["id"] for each in self.host.get("members") if each["state"] == "failed")
        self.host.json("expel", host, *(f"--offline={each}" for each in failed))

    async def attach(self, name, ip=None, app=""):
        ns = self.host.lab.container(wires.new_id())
        flags = [*(("--ip", ip) if ip else ()), *(("--label", f"app={app}") if app else ())]
        try:
            endpoint = self.host.json("attach", "blue", "--netns", f"/run/netns/{ns}", "--name", name, *flags)
        except CommandError as error:
            raise RefusedError(str(error)) from error
        if app == "web":
            self.servers.enter_context(closing(Server(ns, name)))
        self.containers[name] = ns
        return endpoint

    def look_up(self, client, name):
        return dnssite.ask(self.containers[client["name"]], name, server=NAME_SERVERS[0])

    async def calls_service(self, client):
        return answers(self.containers[client], address_of(self.host.get("services", "web")), 80)


@pytest.fixture
def lab(tmp_path):
    made = Lab.up(12 * GENERATIONS + 4, tmp_path / "lab", bare=True)
    yield made
    made.down()


@pytest.mark.long
@pytest.mark.timeout(900 * GENERATIONS)
async def test_real_cluster_works_as_configured_after_each_generation_of_hosts(lab, tmp_path):
    unused = iter(lab.hosts)
    with ExitStack() as servers:
        random = Random(int(os.environ.get("MESHD_SEED", "1")))
        await Years(random, lambda: Machine(next(unused), tmp_path, servers)).live(GENERATIONS)
