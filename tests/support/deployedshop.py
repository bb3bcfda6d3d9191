"""A small project on simulated hosts, for tests of single situations."""

import contextlib
import json

import pytest

from tests.support.deployhosts import Site
from tests.support.simulateddocker import Image

COMPOSE = """
services:
  web:
    image: web:1
    environment: {PASSWORD: "${PASSWORD}"}
    volumes:
      - {type: bind, source: "./certs", target: /certs, read_only: true}
"""
FILES = {
    "compose.yaml": COMPOSE,
    "placement.toml": 'default = "host2"\n',
    ".env": "PASSWORD=1\n",
    "certs/cert": "old",
    "certs/README": "",
}


class Shop:
    """A project that host1 has deployed to host2."""

    def __init__(self, site):
        self.site = site
        site.registry["web:1"] = Image.make("web")
        self.write("host1", FILES)
        self.run("host1", "up --all")

    def path(self, host, name):
        return self.site.hosts[host].disk / "shop" / name

    def write(self, host, files):
        for name, text in files.items():
            self.path(host, name).parent.mkdir(parents=True, exist_ok=True)
            self.path(host, name).write_text(text)

    def run(self, host, line, status=0):
        done = self.site.meshctl(self.site.hosts[host], "shop", *line.split())
        assert done.status == status, done.output
        return done.output

    def deploy_password(self, password):
        self.write("host1", {".env": f"PASSWORD={password}\n"})
        self.run("host1", "up --all")

    def password(self, host="host2"):
        (container,) = self.site.hosts[host].docker.containers
        return container.config["environment"]["PASSWORD"]

    def forget_revisions(self):
        """Leave only what 0.2.2161 writes."""
        for host in ("host1", "host2"):
            state = self.site.hosts[host].disk / "state"
            digests = json.loads((state / "shop.inputs/manifest").read_text())["digests"]
            for path in (*state.glob("shop.inputs/*"), state / "shop.revision.json"):
                path.unlink()
            (state / "shop.inputs/manifest").write_text(json.dumps({"deployment": host, "digests": digests}))


@pytest.fixture
def shop(tmp_path):
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(Site(tmp_path, patch)) as site:
        yield Shop(site)
