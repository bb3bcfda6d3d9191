"""A worker's operations on its host's Docker images."""

import contextlib
import functools
import hashlib
import json
import os
import shutil
import subprocess
from collections.abc import Iterator

from meshctl import dockercli
from meshctl.compose.deploy.dockerprocess import DockerProcess
from meshctl.compose.deploy.imageplan import UNCHANGED, Image, Inventory
from meshctl.compose.files.override import generated_loader_files, has_dockerfile, write_loader
from meshctl.compose.model.project import image_digest, inspect
from meshctl.compose.remote.session import Session, operation
from meshctl.errors import Failed
from meshctl.listing import Record
from meshctl.report import note

CHUNK_BYTES = 2 << 20
UNPACK_ERROR = "Error unpacking image"

_loaders: dict[str, DockerProcess] = {}  # the running `docker load`, by image


@operation
def list_images(session: Session, names: list[str]) -> Inventory:
    """Describe those of the named images that this host has, and those of its containers."""
    project = session.project
    images = {name: found for name in names if (found := _find_image(name))}
    running: dict[str, list[Image]] = {}
    for each in session.plan.before.containers(session.me):
        service = each["service"]
        details = inspect("container", each["id"]) if service in project.services else {}
        is_same_name = details and details["Config"]["Image"] == project.image(service)
        if is_same_name and (found := _find_image(details["Image"])):
            running.setdefault(service, []).append(found)
    buildable = [name for name, config in project.services.items() if has_dockerfile(config)]
    return Inventory(os.uname().machine, images, buildable, running)


def _find_image(name: str) -> Image | None:
    listed = json.loads(dockercli.run(["docker", "image", "inspect", "--", name]).stdout or "[]")
    return _describe_image(listed[0]) if listed else None


def _describe_image(found: Record) -> Image:
    return Image(
        digest=image_digest(found),
        architecture=found["Architecture"],
        is_local=_is_local(found),
        id=found["Id"],
        is_from_compose="com.docker.compose.project" in ((found.get("Config") or {}).get("Labels") or ()),
    )


def _is_local(found: Record) -> bool:
    """Return whether an image is known to have been built or loaded, and not pulled or pushed."""
    if not found.get("RepoDigests"):
        return True
    if not (descriptor := found.get("Descriptor")):  # only the containerd store has one
        return False
    if "io.containerd.image.name" in descriptor.get("annotations", ()):  # it was loaded
        return True
    if identity := found.get("Identity"):  # from Docker 29.2 on
        return "Pull" not in identity
    # That store gives every image a RepoDigest, but containerd labels the content that a registry has.
    if not (ctr := _containerd_command()):
        return False
    listed = dockercli.run([*ctr, "content", "list", f"digest=={descriptor['digest']}"]).stdout
    return descriptor["digest"] in listed and "containerd.io/distribution.source." not in listed


@functools.cache
def _containerd_command() -> list[str]:
    """Return the command for the containerd that stores Docker's images, or [] if it is not known."""
    found = json.loads(dockercli.run_for_output(None, "info", "--format={{json .}}")).get("Containerd")
    if not (found and shutil.which("ctr")):
        return []
    return ["ctr", f"--address={found['Address']}", f"--namespace={found['Namespaces']['Containers']}"]


@operation
def build_images(session: Session, services: list[str], remembered: Record) -> None:
    """Build the images of services, in Compose's order."""
    with contextlib.ExitStack() as stack:
        # A build context may include the loader. If that came only later, the next build would differ.
        if not generated_loader_files(session.command.folder):
            stack.callback(write_loader(session.command, remembered, session.project.name).unlink)
        session.command.run("build", *services)


@operation
def pull_image(_session: Session, image: str, platform: str) -> bool:
    """Like ``pull``, on a worker's host."""
    return pull(image, platform)


def pull(image: str, platform: str) -> bool:
    """Pull an image, and return whether that worked. Docker prints the reason if not."""
    options = [f"--platform={platform}"] if platform else []
    command = ["docker", "pull", "--quiet", *options, "--", image]
    return subprocess.call(command, stdout=subprocess.DEVNULL) == 0


@operation
def tag_image(_session: Session, image: str, tag: str) -> None:
    """Give an image another name."""
    dockercli.run_for_output(None, "tag", image, tag)


@operation
def lend_tag(session: Session, tag: str) -> None:
    """Return a tag to its present image when this worker ends."""
    spare = f"meshd-displaced:{hashlib.sha256(tag.encode()).hexdigest()[:20]}"
    tag_image(session, tag, spare)
    session.cleanup.callback(dockercli.run, ["docker", "rmi", spare])
    session.cleanup.callback(dockercli.run, ["docker", "tag", spare, tag])


@operation
def save_image(_session: Session, image: str) -> Iterator[bytes]:
    """Yield an image's archive in chunks."""
    with DockerProcess("save", "--", image) as saver:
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
    loader = _loaders.pop(image)
    said = loader.read_rest().decode(errors="replace")
    # If the containerd store cannot unpack an image, as on a full disk, it keeps the tag and exits with 0.
    unpacking = said.partition(UNPACK_ERROR)[2].strip()
    if unpacking:
        dockercli.run(["docker", "rmi", "--", image])  # so that the next deployment sends it again
        note(f"{UNPACK_ERROR} {unpacking}")
    if loader.finish() or unpacking:
        raise Failed(
            f"docker load of {image} failed; {UNCHANGED}", "correct the error above, and repeat the command"
        )
