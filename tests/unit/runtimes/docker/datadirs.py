"""A data directory in which a stand-in for dockerd leaves the traces of starts and stops."""

import hashlib
import json
import time

from meshd.runtimes.docker.helper.datadir import ContainerFiles, DockerdInfo
from tests.unit.runtimes.docker.dockerd import NET


def id_of(name):
    return hashlib.sha256(name.encode()).hexdigest()


class DataDir:
    def __init__(self, root, version="26.1.5", driver="overlay2"):
        self.root, self.installation = root, DockerdInfo(str(root), driver, version)
        (root / "containers").mkdir(parents=True)
        self.networks = {}
        self.names = {}  # for containers whose name in Docker differs from their name here

    def files(self, name):
        return ContainerFiles(self.installation, id_of(name))

    def folder(self, name):
        return self.root / "containers" / id_of(name)

    def layer(self, name):
        return self.root / "overlay2" / id_of(f"layer of {name}")

    def write(self, path, text=""):
        """Write a file, with a later time than all before it, although file times advance only at clock ticks."""
        path.parent.mkdir(parents=True, exist_ok=True)
        latest = max((each.stat().st_ctime_ns for each in self.root.rglob("*") if each != path), default=0)
        for _ in range(1000):
            path.write_text(text)
            if path.stat().st_ctime_ns > latest:
                return
            time.sleep(0.001)

    def create(self, name, networks=None):
        self.networks[name] = networks or {"blue": {"NetworkID": NET}}
        if self.installation.Driver == "overlay2":
            mounts = self.root / "image/overlay2/layerdb/mounts"
            self.write(mounts / id_of(name) / "mount-id", self.layer(name).name)
            self.write(self.layer(name) / "lower")
        self.write(self.folder(name) / "hosts")
        self.save(name, running=False)

    def save(self, name, *, running, restarting=False):
        saved = {
            "Name": f"/{self.names.get(name, name)}",
            "State": {"Running": running, "Restarting": restarting},
            "Config": {"Hostname": f"host-{name}", "Env": ["PASSWORD=secret"]},
            "NetworkSettings": {"Networks": self.networks[name]},
        }
        self.write(self.folder(name) / "config.v2.json", json.dumps(saved))

    def begin(self, name):
        """Do what a start does before its first request."""
        if self.installation.Driver == "overlay2":
            self.write(self.layer(name) / "merged")
            self.write(self.layer(name) / "work/work")
        if self.installation.is_at_least(28):
            for file in ("hosts", "hostname", "hosts"):
                self.write(self.folder(name) / file)

    def stop(self, name):
        (self.layer(name) / "merged").unlink(missing_ok=True)
        self.save(name, running=False)
