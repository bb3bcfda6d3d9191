"""The stack of docs/start/swarm.md on a Swarm of two hosts booted by systemd, with Docker 28."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from meshctl.lab import wires
from tests.real.rigs import movedshop
from tests.real.rigs.appimages import RECIPES, Recipe
from tests.real.rigs.booted import BootedLan, wait_for
from tests.real.rigs.customers import HTTP, Customers
from tests.real.rigs.movedshop import FOLDER, ORDERS, RECOVER_S, SITE_CONF
from tests.support import manual

GUIDE = manual.sections(manual.page("docs/start/swarm.md"))
STACK = manual.example(GUIDE["The stack"], "services:")
DOCKER = 28
PSQL = "docker exec $(docker ps --quiet --filter name=shop.db) psql -h 127.0.0.1 -U postgres -At"


def _reading_a_secret(recipe: Recipe, script: str, variable: str, file_variable: str) -> Recipe:
    """Return an image whose script first sets ``variable`` from the file that ``file_variable`` names."""
    shebang, rest = recipe.texts[script].split("\n", 1)
    text = f'{shebang}\nexport {variable}="$(cat "${file_variable}")"\n{rest}'
    return replace(recipe, texts={**recipe.texts, script: text})


IMAGES = {
    "nginx": RECIPES["nginx"],
    "postgres:17": _reading_a_secret(
        RECIPES["postgres:17"],
        "/usr/local/bin/docker-entrypoint.sh",
        "POSTGRES_PASSWORD",
        "POSTGRES_PASSWORD_FILE",
    ),
    "shop-api:1": _reading_a_secret(
        RECIPES["shop-api:1"], "/www/cgi-bin/index.cgi", "PGPASSWORD", "PASSWORD_FILE"
    ),
}


class SwarmShop:
    """The running shop, as a stack or as a Compose project. Its database is always on host2."""

    def __init__(self, lan: BootedLan) -> None:
        self.hosts = lan.hosts
        self.outputs: list[str] = []  # of the commands typed so far
        self._customers = Customers(wires.lan_namespace(lan.id))
        self._entrances = [(host.address, HTTP) for host in lan.hosts]

    def shell(self, name: str, line: str) -> subprocess.CompletedProcess[str]:
        """Type a line on a host, in the application's folder."""
        (host,) = (each for each in self.hosts if each.name == name)
        done = host.run("sh", "-c", f"exec 2>&1; cd {FOLDER}; {line}", check=False)
        self.outputs.append(done.stdout)
        return done

    def follow(self, text: str, *, downtime: bool = False) -> None:
        """Type a part of the guide under a steady client."""
        with self.serving(downtime=downtime):
            manual.follow(text, self.shell)

    @contextmanager
    def serving(self, *, downtime: bool = False) -> Iterator[None]:
        """Run the block under a steady client. Afterwards, the shop must work and have all confirmed orders."""
        with self._customers.visiting(self._entrances) as tally:
            yield
            self.wait_until_it_works()
        assert downtime or not tally.failures, tally.failures[:20]
        stored = self.hosts[1].sh(f"{PSQL} -c '{ORDERS}'")
        assert self._customers.confirmed <= {*map(int, stored.split())}

    def wait_until_it_works(self) -> None:
        """Wait until a customer can order through each host."""
        wait_for(
            "the shop takes orders", lambda: not any(map(self._customers.order, self._entrances)), RECOVER_S
        )


@contextmanager
def on_a_swarm(package: Path, scratch: Path) -> Iterator[SwarmShop]:
    """Boot a manager and a worker without meshd, and deploy the guide's stack."""
    lan = BootedLan(2, movedshop.PACKAGES, movedshop._prepare, DOCKER)
    try:
        # A resolver that knows no names, and so no registry. Removing the LAN ends it.
        subprocess.run([*wires.netns_prefix(wires.lan_namespace(lan.id)), *movedshop.RESOLVER], check=True)
        manager, worker = lan.hosts
        for name, recipe in IMAGES.items():
            recipe.write(scratch / "image.tar")
            for host in lan.hosts:
                recipe.load(host, scratch / "image.tar", name, DOCKER)
        key = manager.sh(
            "ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519; cat /root/.ssh/id_ed25519.pub"
        )
        worker.write("/root/.ssh/authorized_keys", key)
        for host in lan.hosts:
            host.put(package, "/root/meshd.deb")

        manager.sh(f"docker swarm init --advertise-addr {manager.address}")
        token = manager.sh("docker swarm join-token --quiet worker").strip()
        worker.sh(f"docker swarm join --token {token} {manager.address}")
        manager.sh("printf secret | docker secret create db_password -")
        manager.sh(f"printf '{SITE_CONF}' | docker config create site -")
        manager.write(f"{FOLDER}/stack.yaml", STACK)
        manager.sh(f"docker stack deploy --detach=false -c {FOLDER}/stack.yaml shop")
        create = f"{PSQL} -c 'create table orders (id int primary key)'"
        wait_for("the database", lambda: "CREATE TABLE" in worker.sh(create, check=False), RECOVER_S)

        shop = SwarmShop(lan)
        shop.wait_until_it_works()
        yield shop
    finally:
        lan.remove()
