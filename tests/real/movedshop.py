"""The shop of docs/compose.md on three hosts booted by systemd, and what it means for that shop to work."""

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import manual
from appimages import RECIPES, STORES
from booted import ROOT, WRITABLE_CGROUPS, BootedHost, BootedLan
from bootedmesh import install, wait_alive

from meshctl.lab import wires

PAGE = (ROOT / "docs/compose.md").read_text()
FOLDER = "/opt/shop"
IMAGES = {
    "host1": ("nginx", "postgres:17", "valkey/valkey:8"),
    "host2": ("nginx", "postgres:17", "valkey/valkey:8", "traefik:v3.7", "prom/prometheus"),
    "host3": ("shop-api", "valkey/valkey:8"),
}
TARGETS = "127.0.0.1:9090/api/v1/targets?state=active"
RESOLVER = (
    "/usr/sbin/dnsmasq",
    "--conf-file=/dev/null",
    "--pid-file=",
    "--no-resolv",
    "--no-hosts",
    "--address=/#/",
)
RECOVER_S = 180  # Docker waits up to a minute before it restarts a container that keeps failing


class Shop:
    """The running application. It remembers what it has stored, because no item may get lost."""

    def __init__(self, lan: BootedLan) -> None:
        self.hosts = lan.hosts
        self._outside = wires.lan_namespace(lan.id)
        self._items: list[str] = []
        self.recoveries: dict[str, float] = {}  # the seconds that each event and the recovery from it took

    def shell(self, name: str, line: str) -> subprocess.CompletedProcess[str]:
        """Type a line on a host, in the application's folder."""
        (host,) = (each for each in self.hosts if each.name == name)
        return host.run("sh", "-c", f"exec 2>&1; cd {FOLDER}; {line}", check=False)

    def on_all(self, action: Callable[[BootedHost], object]) -> None:
        """Do something on all hosts at the same time."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(action, self.hosts))

    @contextmanager
    def recovers_from(self, event: str) -> Iterator[None]:
        """Check that the shop works again after the block, and that each container has kept its address."""
        before, began = self._addresses(), time.monotonic()
        yield
        self.wait_until_it_works(event)
        self.recoveries[event] = time.monotonic() - began
        assert (after := self._addresses()) == before, f"after {event}: {sorted(after ^ before)}"

    def wait_until_it_works(self, event: str) -> None:
        """Wait until a customer can store a new item through each host, and finds all items in each store."""
        self._items.append(f"item{len(self._items)}")
        deadline = time.monotonic() + RECOVER_S
        while fault := self._fault():
            assert time.monotonic() < deadline, f"after {event}, {fault}"
            time.sleep(1)

    def _addresses(self) -> set[tuple[str, str, str]]:
        """Return the host, name and address of each endpoint."""
        rows = json.loads(self.hosts[0].sh("meshctl -o json endpoint ls"))
        return {(row["host"], row["name"], row["ips"][0]) for row in rows}

    def _fault(self) -> str:
        expected = sorted(f"{store} {item}" for store in STORES for item in self._items)
        for host in self.hosts:
            answer = self._visit(host, self._items[-1])
            if sorted(answer.splitlines()) != expected:
                return f"the shop answers through {host.name}:\n{answer}"
        if "shop-api-1" not in (targets := self.shell("host2", f"curl -sS {TARGETS}").stdout):
            return f"Prometheus has not discovered api:\n{targets}"
        for host in self.hosts:
            if not (status := self.shell(host.name, "meshctl status").stdout).startswith("all is well"):
                return f"{host.name} has a problem:\n{status}"
        return ""

    def _visit(self, entrance: BootedHost, item: str) -> str:
        """Store an item over HTTPS, from a machine outside the cluster. Return the answer, or curl's error."""
        certificate = self.hosts[1].path(f"{FOLDER}/traefik/tls/cert.pem")
        command = [
            *wires.netns_prefix(self._outside), "curl", "-sS", "--noproxy", "*", "--max-time", "15", "--cacert", certificate,
            "--connect-to", f"::{entrance.address}:", f"https://shop.example.com/?{item}",
        ]  # fmt: skip
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    def report(self) -> str:
        """Return what helps to explain a failure."""
        script = (
            "meshctl status; meshctl endpoint ls; docker ps -a; "
            "for each in $(docker ps -a --format {{.Names}}); do echo $each:; docker logs --tail 8 $each; done; "
            "journalctl -b -n 40 -u 'meshd*' -u docker"
        )
        return "".join(f"\n== {host.name}\n{self.shell(host.name, script).stdout}" for host in self.hosts)


@contextmanager
def moved(package: Path, docker: int, scratch: Path) -> Iterator[Shop]:
    """Boot three hosts with that version of Docker, make them a cluster, and follow the page on them."""
    lan = BootedLan(3, ["docker.io", "openssl"], _prepare, docker)
    try:
        # A resolver that knows no names. Removing the LAN ends it.
        subprocess.run([*wires.netns_prefix(wires.lan_namespace(lan.id)), *RESOLVER], check=True)
        shop = Shop(lan)
        for number, recipe in enumerate(RECIPES.values()):
            recipe.write(scratch / f"{number}.tar")
        shop.on_all(lambda host: _load_images(host, scratch))
        shop.on_all(lambda host: install(host, package))
        first, *others = lan.hosts
        token = json.loads(first.sh("meshctl -o json init"))["token"]
        for host in others:
            host.run("meshctl", "join", token)
        for host in lan.hosts:
            assert host.sh("docker version --format {{.Server.Version}}").startswith(f"{docker}.")
            wait_alive(host, len(lan.hosts))
        try:
            manual.follow(PAGE, shop.shell)
            shop.wait_until_it_works("the page's steps")
            yield shop
        except AssertionError as error:
            error.add_note(shop.report())
            raise
    finally:
        lan.remove()


def _prepare(host: BootedHost) -> None:
    host.write("/etc/resolv.conf", f"nameserver {wires.address(wires.GATEWAY_NUMBER)}\n")
    host.write("/etc/systemd/system/docker.service.d/cgroups.conf", WRITABLE_CGROUPS)
    host.add_disk("/var/lib/docker")
    (host.root / FOLDER.lstrip("/")).mkdir()


def _load_images(host: BootedHost, folder: Path) -> None:
    for number, (name, recipe) in enumerate(RECIPES.items()):
        if name in IMAGES[host.name]:
            with (folder / f"{number}.tar").open("rb") as archive:
                subprocess.run(
                    host.argv(*recipe.import_command("-", name)),
                    stdin=archive,
                    stdout=subprocess.DEVNULL,
                    check=True,
                )
