"""A worker's operations on its host's Docker images."""

import contextlib
import hashlib
import json
import os
import subprocess
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

from meshctl import dockercli
from meshctl.compose.deploy.dockerprocess import DockerProcess
from meshctl.compose.deploy.imageplan import UNCHANGED, Image, Inventory
from meshctl.compose.remote.session import Session, operation
from meshctl.errors import Failed
from meshctl.listing import Record

CHUNK_BYTES = 2 << 20
# The settings of an image that all versions of Docker report, apart from its labels.
SETTINGS = (
    "Cmd",
    "Entrypoint",
    "Env",
    "ExposedPorts",
    "Healthcheck",
    "StopSignal",
    "User",
    "Volumes",
    "WorkingDir",
)

_loaders: dict[str, DockerProcess] = {}  # the running `docker load`, by image


@operation
def list_images(session: Session, names: list[str]) -> Inventory:
    """Describe those of the named images that this host has."""
    project = session.project
    used = {
        project.image(each) for each in project.services if session.plan.before.containers(session.me, each)
    }
    images = {}
    for name in names:
        for found in json.loads(dockercli.run(["docker", "image", "inspect", "--", name]).stdout or "[]"):
            images[name] = _describe_image(found, is_used=name in used)
    buildable = [
        name for name, config in project.services.items() if _has_dockerfile(config.get("build", {}))
    ]
    return Inventory(os.uname().machine, images, buildable)


def _describe_image(found: Record, *, is_used: bool) -> Image:
    config = found.get("Config") or {}
    content = [found["RootFS"].get("Layers"), *(config.get(key) or None for key in (*SETTINGS, "Labels"))]
    # The containerd store gives every image a RepoDigest, but annotates those that it has loaded.
    was_loaded = "io.containerd.image.name" in found.get("Descriptor", {}).get("annotations", ())
    return Image(
        digest=hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest(),
        architecture=found["Architecture"],
        created=datetime.fromisoformat(found["Created"]).timestamp() if found.get("Created") else 0,
        is_local=was_loaded or not found.get("RepoDigests"),
        is_used=is_used,
    )


def _has_dockerfile(build: Record) -> bool:
    context = Path(build.get("context", ""))
    if not context.is_absolute():  # a URL
        return bool(build)
    name = "" if "dockerfile_inline" in build else build.get("dockerfile", "Dockerfile")
    return (context / name).exists() or (context / name.lower()).exists()


@operation
def build_image(session: Session, service: str) -> None:
    """Build a service's image."""
    session.command.run("build", service)


@operation
def pull_image(_session: Session, image: str, platform: str) -> bool:
    """Pull an image, and return whether that worked. Docker prints the reason if not."""
    options = [f"--platform={platform}"] if platform else []
    command = ["docker", "pull", "--quiet", *options, "--", image]
    return subprocess.call(command, stdout=subprocess.DEVNULL) == 0


@operation
def save_image(_session: Session, image: str) -> Iterator[bytes]:
    """Yield an image's archive in chunks."""
    has_tag = ":" in image.rpartition("/")[2]  # without one, Docker would save all tags
    with DockerProcess("save", "--", image if has_tag else f"{image}:latest") as saver:
        while chunk := saver.output.read(CHUNK_BYTES):
            yield chunk
        if saver.finish():
            raise Failed(
                f"docker save {image} failed; {UNCHANGED}", "correct the error above, and repeat the command"
            )


@operation
def load_image(session: Session, image: str, chunk: bytes) -> None:
    """Pass a chunk of an image's archive to Docker. An empty chunk ends the archive."""
    if image not in _loaders:
        _loaders[image] = session.cleanup.enter_context(DockerProcess("load", "--quiet"))
    if chunk:
        with contextlib.suppress(BrokenPipeError):
            _loaders[image].input.write(chunk)
            return
    if _loaders.pop(image).finish():
        raise Failed(
            f"docker load of {image} failed; {UNCHANGED}", "correct the error above, and repeat the command"
        )
