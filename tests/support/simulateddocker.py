"""One host's Docker and Compose, simulated at the level of their command lines.

An image is a text. A container reads its inputs when it starts, and crashes if one of them, or its image, ends
with CRASH. Like a bind mount, it keeps the file or folder that it has started with, even if that is replaced.
"""

import copy
import functools
import hashlib
import itertools
import json
import os
import re
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import yaml

CRASH = "!"
BROKEN = "?"  # a Dockerfile that ends with it does not build
LABEL = "com.docker.compose"
numbers = itertools.count(1)


class DockerError(Exception):
    pass


class Image(NamedTuple):
    content: str
    created: int

    @classmethod
    def make(cls, content):
        return cls(content, next(numbers))

    @property
    def id(self):
        return f"sha256:{hashlib.sha256(repr(self).encode()).hexdigest()}"


@dataclass
class Container:
    project: str
    service: str
    folder: Path
    config: dict
    image: Image
    secrets: dict  # their files, by path in the container
    id: str = field(default_factory=lambda: f"{next(numbers):012x}")
    state: str = "created"
    started_at: str = "0001-01-01T00:00:00Z"
    finished_at: str = "0001-01-01T00:00:00Z"
    started_with: dict = field(default_factory=dict)  # the result of ``inputs`` at that time
    mounts: dict = field(default_factory=dict)  # file descriptors, by path in the project's folder

    @property
    def name(self):
        return f"{self.project}-{self.service}-1"

    @property
    def sources(self):
        """The host's path of each mount, by its path in the container."""
        return self.secrets | {each["target"]: each["source"] for each in self.config.get("volumes", ())}

    def start(self):
        self.stop()
        for source in map(Path, self.sources.values()):
            if not source.exists():
                source.mkdir(parents=True)
            self.mounts[os.path.relpath(source, self.folder)] = os.open(source, os.O_RDONLY)
        self.started_at = datetime.now(UTC).isoformat()
        self.started_with = self.inputs()
        crashes = any(
            each.strip().endswith(CRASH) for each in (self.image.content, *self.started_with.values())
        )
        self.state = "exited" if crashes else "running"

    def stop(self):
        if self.state != "created":
            self.finished_at = datetime.now(UTC).isoformat()
        self.state = "exited"
        while self.mounts:
            os.close(self.mounts.popitem()[1])

    def path(self, mount):
        return Path(f"/proc/self/fd/{self.mounts[mount]}")

    def view(self):
        """Return the mounts by their paths in the container, or None if it does not run."""
        if self.state != "running":
            return None
        return {
            target: self.path(os.path.relpath(source, self.folder)) for target, source in self.sources.items()
        }

    def inputs(self):
        """Return the files that the container sees now. Its variables count as .env."""
        variables = self.config.get("environment", {})
        found = {".env": "".join(f"{key}={value}\n" for key, value in variables.items() if value)}
        for mount in self.mounts:
            if self.path(mount).is_dir():
                files = filter(Path.is_file, self.path(mount).iterdir())
                found |= {f"{mount}/{each.name}": each.read_text() for each in files}
            else:
                found[mount] = self.path(mount).read_text()
        return found

    def details(self):
        labels = {
            f"{LABEL}.project": self.project,
            f"{LABEL}.service": self.service,
            f"{LABEL}.project.working_dir": str(self.folder),
            f"{LABEL}.oneoff": "False",
        }
        return {
            "Id": self.id,
            "Name": f"/{self.name}",
            "Image": self.image.id,
            "Created": self.started_at,
            "Config": {
                "Image": self.config["image"],
                "Labels": labels | self.config.get("labels", {}),
                "Env": [f"{name}={value}" for name, value in self.config.get("environment", {}).items()],
            },
            "State": {
                "Status": self.state,
                "Running": self.state == "running",
                "StartedAt": self.started_at,
                "FinishedAt": self.finished_at,
            },
            "Mounts": [
                {"Destination": each["target"], "Source": each["source"], "RW": not each["read_only"]}
                for each in self.config.get("volumes", ())
            ],
            "HostConfig": {"PortBindings": None},
            "NetworkSettings": {"Networks": {}},
        }

    def summary(self):
        """Describe the container as the daemon's survey does."""
        written = [each for each in self.config.get("volumes", ()) if not each["read_only"]]
        return {
            "id": self.id,
            "name": self.name,
            "service": self.service,
            "state": self.state,
            "health": "healthy" if self.state == "running" else "",
            "exit_code": int(self.state == "exited"),
            "image": self.config["image"],
            "networks": [],
            "meshd": True,
            "variants": {},
            "mounts": [
                each
                | {"source": f"./{Path(each['source']).relative_to(self.folder)}", "path": each["source"]}
                for each in written
            ],
        }


class Docker:
    """A host's engine. The host's disk must be in place while a command runs."""

    def __init__(self, registry):
        self.registry = registry  # images by name
        self.can_pull = True
        self.images = {}  # by id
        self.build_cache = {}  # images by content
        self.tags = {}  # images by name
        self.pulled = set()
        self.containers = []
        self.warnings = []  # those of the last command

    def run(self, words, folder, text):
        """Run `docker WORDS` in a folder with the input ``text``, and return its output. Raises DockerError."""
        names = [each for each in words if not each.startswith("-")]
        options = dict(each.partition("=")[::2] for each in words if each.startswith("-"))
        self.warnings = []
        match names:
            case ["compose", "version"]:
                return "2.40.0"
            case ["compose", verb, *services]:
                model = _load(folder, words, options, text, self.warnings)
                return self._compose(verb, services, options, folder, model)
            case ["image", "inspect", name]:
                return json.dumps([self._describe(self.find(name))])
            case ["image", "ls", repository]:
                return "\n".join(each.split(":")[1] for each in self.tags if each.split(":")[0] == repository)
            case ["container", "inspect", *names]:
                return json.dumps([self._container(name).details() for name in names])
            case ["tag", source, name]:
                self.tag(self.find(source), name)
            case ["rmi", *names]:
                self._untag(names)
            case ["pull", name] if name in self.registry:
                self.pull(name)
            case ["save", *names]:
                return json.dumps({name: self.find(name) for name in names})
            case ["load"]:
                for name, image in json.loads(text).items():
                    self.tag(Image(*image), name)
            case ["ps"]:
                return self._list(options)
            case ["stop" | "rm" as verb, *names]:
                for each in map(self._container, names):
                    each.stop()
                    if verb == "rm":
                        self.containers.remove(each)
            case ["version"] | ["network", "ls"] | ["logs", *_]:
                pass
            case _:
                raise NotImplementedError(words)
        return ""

    def find(self, name):
        if found := self.images.get(name) or self.tags.get(with_tag(name)):
            return found
        raise DockerError(f"No such image: {name}")

    def tag(self, image, name):
        self.images[image.id] = image
        if name != image.id:
            self.tags[with_tag(name)] = image

    def pull(self, name):
        if not self.can_pull:
            raise DockerError("the registry does not answer")
        self.tag(self.registry[name], name)
        self.pulled.add(self.registry[name])

    def build(self, content, name):
        """Build an image. If it was built before, the cache gives it the date of that time."""
        if BROKEN in content:
            raise DockerError("failed to solve the Dockerfile")
        self.tag(self.build_cache.setdefault(content, Image.make(content)), name)

    def prune(self):
        """Remove the images that have neither a tag nor a container."""
        kept = (*self.tags.values(), *(each.image for each in self.containers))
        self.images = {each.id: each for each in kept}

    def _untag(self, names):
        used = {each.image for each in self.containers}
        refused = []
        for name in map(with_tag, names):
            image = self.tags.get(name)
            is_last = [*self.tags.values()].count(image) == 1
            if not image or (is_last and image in used):
                refused.append(name)
                continue
            del self.tags[name]
            if is_last:
                del self.images[image.id]
        if refused:
            raise DockerError(f"unable to remove {refused}")

    def _describe(self, image):
        return {
            "Id": image.id,
            "Architecture": os.uname().machine.replace("x86_64", "amd64").replace("aarch64", "arm64"),
            "Created": datetime.fromtimestamp(image.created, UTC).isoformat(),
            "RootFS": {"Layers": [image.content]},
            "RepoTags": [name for name, each in self.tags.items() if each == image],
            "RepoDigests": [image.id] if image in self.pulled else [],
            "Config": {},
        }

    def _container(self, name):
        for each in self.containers:
            if name in (each.id, each.name):
                return each
        raise DockerError(f"No such container: {name}")

    def _list(self, options):
        key, _, value = options["--filter"].removeprefix("label=").partition("=")
        lines = []
        for each in self.containers:
            labels = each.details()["Config"]["Labels"]
            if labels.get(key) == value:
                line = options.get("--format", each.id)
                for name, label in labels.items():
                    line = line.replace(f'{{{{.Label "{name}"}}}}', label)
                lines.append(line)
        return "\n".join(lines)

    def _compose(self, verb, names, options, folder, model):
        own = {each.service: each for each in self.containers if each.project == model["name"]}
        match verb:
            case "config":
                return json.dumps(model)
            case "build":
                for name in names:
                    build = model["services"][name]["build"]
                    source = Path(build["context"], "Dockerfile").read_text()
                    self.build(f"{build['target']} {source}", f"{model['name']}-{name}")
            case "stop":
                for name in names:
                    own[name].stop()
            case "down":
                self.run(["rm", *(each.id for each in own.values())], folder, "")
            case "up":
                for name in names:
                    config = {"image": f"{model['name']}-{name}"} | model["services"][name]
                    used = [each["source"] for each in config.get("secrets", ())]
                    secrets = {f"/run/secrets/{each}": model["secrets"][each]["file"] for each in used}
                    new = Container(model["name"], name, folder, config, self.find(config["image"]), secrets)
                    self._up(own.get(name), new, options)
            case _:
                raise NotImplementedError(verb)
        return ""

    def _up(self, old, new, options):
        is_changed = old and (
            (old.config, old.image) != (new.config, new.image) or "--force-recreate" in options
        )
        if not all(map(os.path.exists, new.secrets.values())):
            raise DockerError("bind source path does not exist")
        if is_changed and "--no-recreate" not in options:
            old.stop()
            self.containers.remove(old)
            old = None
        if not old:
            self.containers.append(new)
        container = old or new
        if "--no-start" not in options and container.state != "running":
            container.start()


def with_tag(name):
    return name if ":" in name else f"{name}:latest"


@functools.lru_cache(256)
def _parse(text):
    return yaml.load(text, yaml.CBaseLoader)  # noqa: S506 - it makes only strings, lists and dictionaries


def values_of(option, words):
    """Return the values of a repeatable option, given as --OPTION=VALUE or as two words."""
    parts = [part for each in words for part in each.split("=", 1)]
    return [value for name, value in itertools.pairwise(parts) if name == option]


def _load(folder, words, options, text, warnings):
    """Return the model that `docker compose config` prints. The files are in its long syntax."""
    env_file = folder / options.get("--env-file", ".env")
    lines = env_file.read_text().splitlines() if env_file.is_file() else []
    variables = dict(each.split("=", 1) for each in lines) | os.environ

    def expand(match):
        name, colon, default = match.groups()
        if default is None and name not in variables:
            said = f'The \\"{name}\\" variable is not set. Defaulting to a blank string.'
            warnings.append(f'level=warning msg="{said}"')
        return (variables.get(name) or default if colon else variables.get(name, default)) or ""

    def read(name):
        if name != "-" and not (folder / name).is_file():
            raise DockerError(f"open {folder / name}: no such file or directory")
        content = text if name == "-" else (folder / name).read_text()
        content = re.sub(r"\$\{(\w+)(?:(:?)-(.*?))?\}", expand, content)
        if "--no-path-resolution" not in options:
            content = re.sub(r'"(\.\.?/)', lambda found: f'"{folder}/{found[1].removeprefix("./")}', content)
        return copy.deepcopy(_parse(content))

    model, *overrides = [*map(read, values_of("--file", words))] or [{}]
    model["name"] = options.get("--project-name") or model.get("name") or folder.name
    services = model.get("services", {})
    for override in overrides:
        for name, config in override["services"].items():
            if config == "null":
                services.pop(name, None)
            else:
                environment = services.setdefault(name, {}).get("environment", {}) | config.get(
                    "environment", {}
                )
                services[name] |= config | {"environment": environment}
    profiles = {*values_of("--profile", words)}
    for name, config in [*services.items()]:
        if "profiles" in config and profiles.isdisjoint(["*", *config["profiles"]]) and name not in words:
            del services[name]
        for mount in config.get("volumes", ()):
            mount["read_only"] = mount["read_only"] == "true"
    return model
