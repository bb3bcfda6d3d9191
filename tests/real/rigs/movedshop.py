"""The shop of docs/start/compose.md on three hosts booted by systemd, and what it means for that shop to work."""

import json
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from meshctl.lab import wires
from tests.real.rigs.appimages import RECIPES
from tests.real.rigs.booted import WRITABLE_CGROUPS, BootedHost, BootedLan
from tests.real.rigs.customers import HTTP, HTTPS, Customers, Entrance
from tests.support import manual

GUIDE = (
    manual.sections(manual.page("docs/start/install.md"))
    | manual.sections(manual.page("docs/start/compose.md"))
    | manual.sections(manual.page("docs/start/compose-data.md"))
)
ADDITIONS = manual.sections(manual.page("docs/start/compose-additions.md"))
BY_HAND = manual.sections(manual.page("docs/start/compose-by-hand.md"))
FOLDER = "/opt/shop"
PACKAGES = ("docker.io", "docker-compose", "openssl", "openssh-server", "rsync", "sudo")
ORIGINAL = manual.example(GUIDE["The application"], "services:")
ENV = "DB_PASSWORD=secret\nVERSION=1"  # some editors write no final newline
SITE_CONF = "server { listen 80; location / { proxy_pass http://api:8000; } }\n"
ONLY_ON = {"traefik:v3.7": "host2", "prom/prometheus": "host3"}  # large images that only one host needs
TARGETS = "127.0.0.1:9090/api/v1/targets?state=active"
ORDERS = "select id from orders"
CACHE = "docker exec cache-cache1-1 timeout 5 valkey-cli -c"
CACHE_KEYS = "a b c"  # these keys belong to different thirds of the hash slots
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
    """The running application. The test sets the public attributes to what it expects after each task."""

    def __init__(self, lan: BootedLan, docker: int) -> None:
        self.hosts = lan.hosts
        self.on_meshd = False
        self.has_additions = False
        self.database_host = "host1"
        self.entry_hosts = (
            manual.HOSTS if docker == 20 else ("host1", "host2")
        )  # where the port of web is open
        self.figures: list[str] = []
        self.pages = GUIDE | (BY_HAND if docker == 20 else ADDITIONS)  # the sections to type, by heading
        self._docker = docker
        self.lan_namespace = wires.lan_namespace(lan.id)
        self._customers = Customers(self.lan_namespace)

    def shell(self, name: str, line: str) -> subprocess.CompletedProcess[str]:
        """Type a line on a host, in the application's folder."""
        (host,) = (each for each in self.hosts if each.name == name)
        if self._docker == 20:  # Compose 1 must also be told that there is no terminal
            line = re.sub(r"compose exec (?!-T)", "compose exec -T ", line).replace(
                "docker compose", "docker-compose"
            )
        return host.run("sh", "-c", f"exec 2>&1; cd {FOLDER}; {line}", check=False)

    def on_all(self, action: Callable[[BootedHost], object]) -> None:
        """Do something on all hosts at the same time."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(action, self.hosts))

    def containers(self) -> list[str]:
        """Return the ids of the running containers of all hosts."""
        return [each for host in self.hosts for each in host.sh("docker ps --quiet").split()]

    @contextmanager
    def serving(self, task: str, *, downtime: bool = False) -> Iterator[None]:
        """Run the block under a steady client. Afterwards, the shop must work and have all confirmed orders."""
        with self._customers.visiting(self._entrances()[: 1 if downtime else None]) as tally:
            yield
            self.wait_until_it_works(task)
        self.figures.append(f"{task}: {tally}")
        assert downtime or not tally.failures, "\n".join([self.figures[-1], *tally.failures[:20]])

    def follow(self, heading: str, *, downtime: bool = False) -> None:
        """Type a section of the manual under a steady client."""
        with self.serving(heading, downtime=downtime):
            manual.follow(self.pages[heading], self.shell)

    def use_additions(self) -> None:
        """From now on, also call over HTTPS, and check the replica, the cache and Prometheus."""
        self._customers.tls.load_verify_locations(self.hosts[1].path(f"{FOLDER}/traefik/tls/cert.pem"))
        self.hosts[0].sh(f"for key in {CACHE_KEYS}; do {CACHE} set $key $key; done")
        self.has_additions = True

    @contextmanager
    def recovers_from(self, event: str) -> Iterator[None]:
        """Check that the shop works again after the block, and that each container has kept its address."""
        before, began = self._addresses(), time.monotonic()
        yield
        self.wait_until_it_works(event)
        self.figures.append(f"the shop works {time.monotonic() - began:.0f} s after the start of {event}")
        assert (after := self._addresses()) == before, f"after {event}: {sorted(after ^ before)}"

    def wait_until_it_works(self, event: str) -> None:
        """Wait until a customer can order through each entrance, and no data is missing."""
        deadline = time.monotonic() + RECOVER_S
        while fault := next(filter(None, self._faults()), ""):
            assert time.monotonic() < deadline, f"after {event}: {fault}"
            time.sleep(1)

    def order(self, host: BootedHost) -> str:
        """Order through a host's published port. Return why that has failed, or ""."""
        return self._customers.order((host.address, HTTP))

    def orders(self) -> set[int]:
        """Return the orders that the shop has confirmed so far."""
        return self._customers.confirmed.copy()

    def missing(self, orders: set[int], host: str, psql: str) -> str:
        """Say how many of the orders a database lacks, or return "" if it has all."""
        answer = self.shell(host, f"{psql} -U postgres -Atc '{ORDERS}'").stdout
        lost = {*map(str, orders)}.difference(answer.splitlines())
        return f"{host}# {psql} lacks {len(lost)} orders: {answer[:200]}" if lost else ""

    def _entrances(self) -> list[Entrance]:
        hosts = self.hosts if self.on_meshd else self.hosts[:1]
        ports = (HTTP, HTTPS) if self.has_additions else (HTTP,)
        return [
            (host.address, port)
            for port in ports
            for host in hosts
            if port == HTTPS or host.name in self.entry_hosts
        ]

    def _addresses(self) -> set[tuple[str, str, str]]:
        """Return the host, name and address of each endpoint."""
        rows = json.loads(self.hosts[0].sh("meshctl -o json endpoint ls"))
        return {(row["host"], row["name"], row["ips"][0]) for row in rows}

    def _faults(self) -> Iterator[str]:
        """Run the checks one by one. A check that passes yields "" or nothing."""
        yield from map(self._customers.order, self._entrances())
        orders = self.orders()
        yield self.missing(orders, self.database_host, "docker compose exec db psql")
        if self.has_additions:
            yield self.missing(orders, "host2", "docker exec replica-db-replica-1 psql")
            cached = self.shell("host1", f"for key in {CACHE_KEYS}; do {CACHE} get $key; done").stdout
            if cached.split() != CACHE_KEYS.split():
                yield f"the cache answers:\n{cached}"
            if "shop-api-1" not in (targets := self.shell("host3", f"curl -sS {TARGETS}").stdout):
                yield f"Prometheus has not discovered api:\n{targets}"
        if self.on_meshd:
            for host in self.hosts:
                if not (status := self.shell(host.name, "meshctl status").stdout).startswith("all is well"):
                    yield f"{host.name} has a problem:\n{status}"
            if (services := self.shell("host3", "meshctl service ls").stdout).count(" 2/2") != 2:
                yield f"a replica of web or api is not ready:\n{services}"

    def report(self) -> str:
        """Return what helps to explain a failure."""
        script = (
            "meshctl status; meshctl endpoint ls; docker ps -a; "
            "for each in $(docker ps -a --format {{.Names}}); do echo $each:; docker logs --tail 8 $each; done; "
            "journalctl -b -n 40 -u 'meshd*' -u docker"
        )
        hosts = (f"== {host.name}\n{self.shell(host.name, script).stdout}" for host in self.hosts)
        return "\n".join([*self.figures, *hosts])


@contextmanager
def on_one_host(package: Path, next_package: Path, docker: int, scratch: Path) -> Iterator[Shop]:
    """Boot three hosts with that version of Docker and without meshd, and run the guide's original shop on the first."""
    lan = BootedLan(3, PACKAGES, _prepare, docker)
    try:
        # A resolver that knows no names. Removing the LAN ends it.
        subprocess.run([*wires.netns_prefix(wires.lan_namespace(lan.id)), *RESOLVER], check=True)
        shop, first = Shop(lan, docker), lan.hosts[0]
        for number, recipe in enumerate(RECIPES.values()):
            recipe.write(scratch / f"{number}.tar")
        shop.on_all(lambda host: _load_images(host, scratch, docker))
        key = first.sh(
            "ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519; cat /root/.ssh/id_ed25519.pub"
        )
        for host in lan.hosts:
            assert host.sh("docker version --format {{.Server.Version}}").startswith(f"{docker}.")
            host.write("/root/.ssh/authorized_keys", key)
            host.put(package, "/root/meshd.deb")
            host.put(next_package, "/root/meshd-new.deb")
        for name, text in {"compose.yaml": ORIGINAL, ".env": ENV, "site.conf": SITE_CONF}.items():
            first.write(f"{FOLDER}/{name}", text)
        try:
            started = shop.shell(first.name, "docker compose up -d")
            assert started.returncode == 0, started.stdout
            shop.wait_until_it_works("its start on one host")
            yield shop
        except AssertionError as error:
            error.add_note(shop.report())
            raise
    finally:
        lan.remove()


def _prepare(host: BootedHost) -> None:
    names = "".join(f"{wires.address(number)} {name}\n" for number, name in enumerate(manual.HOSTS, 1))
    host.write("/etc/hosts", f"127.0.0.1 localhost\n{names}")
    host.write("/etc/resolv.conf", f"nameserver {wires.address(wires.GATEWAY_NUMBER)}\n")
    host.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\n")
    host.write("/etc/systemd/system/docker.service.d/cgroups.conf", WRITABLE_CGROUPS)
    host.add_disk("/var/lib/docker")
    (host.root / FOLDER.lstrip("/")).mkdir()


def _load_images(host: BootedHost, folder: Path, docker: int) -> None:
    for number, (name, recipe) in enumerate(RECIPES.items()):
        if ONLY_ON.get(name, host.name) == host.name:
            recipe.load(host, folder / f"{number}.tar", name, docker)
