"""docs/guides/sites.md up to its Compose application behind HTTPS, typed as printed on four hosts that systemd has booted.

Unlike lab hosts, these run the package's unit, start with forwarding off, and have Docker's firewall rules.
"""

import re
import subprocess
from contextlib import ExitStack

import pytest

from meshctl.lab import wireguard, wires
from meshctl.lab.homes import SITES
from tests.real.rigs.appimages import RECIPES
from tests.real.rigs.booted import WRITABLE_CGROUPS, BootedLan, wait_for
from tests.real.rigs.bootedmesh import VERSION, install, start_wireguard_go, wait_ready
from tests.real.rigs.movedshop import PACKAGES
from tests.support import dockers, manual

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

PAGE = manual.sections(manual.page("docs/guides/sites.md"))
APPLICATION, SERVER, VISIT = re.split(
    "On the server|Then turn on the feed", PAGE["Put a Compose application behind HTTPS"]
)
SHOP = manual.sections(manual.page("docs/start/compose-additions.md"))["HTTPS"]
FOR_THE_SHOP = manual.example(SHOP, "traefik = true") + manual.example(SHOP, "MESHD_NETWORK")
TRAEFIK = FOR_THE_SHOP.replace("host2#", "host1#").replace("shop_default", "blue").replace("shop.", "blog.")
"""The commands to which the page refers, changed as it says."""
IMAGES = {"nginx": ("host2", "host4"), "traefik:v3.7": ("host1",)}
RECOVER_S = 180


class Homes:
    def __init__(self, lan):
        self.lan = lan
        self.hosts = {host.name: host for host in lan.hosts}

    def shell(self, name, line):
        host = self.hosts[name]
        if dockers.default() == 20:
            line = line.replace("docker compose", "docker-compose")
        done = host.run("sh", "-c", f"exec 2>&1; cd /root; {line}", check=False)
        if re.match("meshctl (init|join)", line) and not wireguard.in_kernel():
            start_wireguard_go(host)
        return done

    def visit(self):
        """Return whether a client on the internet gets the page, with a valid certificate."""
        server = self.hosts["host1"]
        curl = [
            "curl", "-s", "--noproxy", "*", "--max-time", "10", "--cacert", server.root / "root/traefik/tls/cert.pem",
            "--connect-to", f"::{server.address}:", "https://blog.example.com/",
        ]  # fmt: skip
        internet = wires.netns_prefix(wires.lan_namespace(self.lan.id))
        return b"Welcome" in subprocess.run([*internet, *curl], capture_output=True, check=False).stdout

    def work(self):
        """Wait until the site answers, the homes' containers reach each other, and no host has a problem."""
        wait_for("the site", lambda: all(self.visit() for _ in range(4)), RECOVER_S)
        relayed = "meshctl run blue -- curl -sSf --max-time 5 http://blog/"
        for name in self.hosts:
            wait_for(f"the blog from {name}", lambda n=name: not self.shell(n, relayed).returncode, RECOVER_S)
        for name in self.hosts:
            wait_for(
                f"the status of {name}",
                lambda n=name: self.shell(n, "meshctl status").stdout.startswith("all is well"),
                RECOVER_S,
            )

    def report(self):
        script = "meshctl status; meshctl members; docker ps -a; journalctl -b -n 30 -u 'meshd*'"
        return "\n".join(f"== {name}\n{self.shell(name, script).stdout}" for name in self.hosts)


def prepare(host):
    host.write("/etc/systemd/system/docker.service.d/cgroups.conf", WRITABLE_CGROUPS)
    host.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
    host.add_disk("/var/lib/docker")


def test_an_application_at_home_is_served_over_https_and_outlasts_outages(packages, tmp_path):
    lan = BootedLan(4, PACKAGES, prepare, homes=SITES)
    with ExitStack() as stack:
        stack.callback(lan.remove)
        homes = Homes(lan)
        server = lan.hosts[0]
        for host in lan.hosts:
            install(host, packages[VERSION])
        for image, names in IMAGES.items():
            RECIPES[image].write(tmp_path / "image.tar")
            for name in names:
                RECIPES[image].load(homes.hosts[name], tmp_path / "image.tar", image, dockers.default())
        try:
            manual.follow(PAGE["Join the hosts"], homes.shell)
            server.sh(manual.steps(PAGE["Connect containers"])[0][1])
            manual.follow(f"{APPLICATION}{SERVER}```console\n{TRAEFIK}```\n{VISIT}", homes.shell)
            homes.work()

            server.power_off()
            server.clear_network()
            server.boot()
            wait_ready(server)
            homes.work()

            manual.follow(APPLICATION.replace("host2", "host4"), homes.shell)
            wait_for("both replicas", lambda: " 2/2" in server.sh("meshctl service ls"), RECOVER_S)
            wires.ip("-n", SITES[0].namespace(lan.id), "link", "set", "wan", "down")
            wait_for("one replica", lambda: " 2/2" not in server.sh("meshctl service ls"), RECOVER_S)
            wait_for("the other home serves", lambda: all(homes.visit() for _ in range(8)), RECOVER_S)
        except AssertionError as error:
            error.add_note(homes.report())
            raise
