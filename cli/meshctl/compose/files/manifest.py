"""The manifest, which says what the last deployment gave this host. Any other content is an edit."""

import functools
import os
from pathlib import Path

import msgspec

from meshctl.compose.files import inputfiles, override
from meshctl.compose.model.paths import moved
from meshctl.compose.model.placement import FILE
from meshctl.setup.files import replace_atomically

ANCESTORS_MAX = 1000


class Manifest(msgspec.Struct):
    """A host's manifest of one project. Release 0.2.2161 reads and writes only the first two fields."""

    deployment: str = ""  # the revision's id
    digests: dict[str, str] = {}  # by absolute path
    folder: str = ""
    ancestors: list[str] = []  # the ids of the earlier revisions that this one includes
    secrets: set[str] = set()  # the paths that may be deleted only with the user's word
    mounts: set[str] = set()  # the copied mounts that this host's services use
    fetched: dict[str, tuple[str, str]] = {}  # the host and digest of each edit that `fetch` has brought
    undeclared: dict[str, str] = {}  # as in Inputs, if this host was the origin
    inode: int = 0  # the folder's, which a rename keeps

    def ids(self) -> list[str]:
        """Return the ids of all revisions that the host has had or superseded."""
        return [*self.ancestors, self.deployment] if self.deployment else []

    def files(self) -> dict[str, str]:
        """Return the digests of the files and links, without those of the folders."""
        return {path: digest for path, digest in self.digests.items() if digest != inputfiles.FOLDER_DIGEST}

    def moved_to(self, folder: str) -> "Manifest":
        """Return the manifest for the same files in another folder."""
        move = functools.partial(moved, old=self.folder, new=folder)
        return Manifest(
            self.deployment,
            {move(path): digest for path, digest in self.digests.items()},
            folder,
            self.ancestors,
            {*map(move, self.secrets)},
            {*map(move, self.mounts)},
            {move(path): edit for path, edit in self.fetched.items()},
            {move(path): digest for path, digest in self.undeclared.items()},
        )


def read(project: str) -> Manifest:
    """Return a project's manifest, which is empty before the first deployment. Raises Failed."""
    found = inputfiles.read_state(project, "manifest", msgspec.json.Decoder(Manifest).decode) or Manifest()
    if not found.folder:  # written by 0.2.2161
        placements = [path for path in map(Path, found.digests) if path.name == FILE]
        found.folder = min((str(path.parent) for path in placements), key=len, default="")
    return found


def read_all() -> dict[str, Manifest]:
    """Return the manifests of this host's projects."""
    return {path.stem: read(path.stem) for path in sorted(override.STATE.glob("*.inputs"))}


def locate(project: str, folder: Path) -> Manifest:
    """Return a project's manifest. If its folder is gone, it is taken to have been renamed to ``folder``."""
    found = read(project)
    # Docker recreates a missing folder for a container's mounts, but not the placement.
    exists = found.folder and Path(found.folder, FILE).exists()
    is_elsewhere = exists and os.path.realpath(found.folder) != os.path.realpath(folder)
    return found if is_elsewhere else found.moved_to(str(folder))


def read_base(project: str, folder: Path) -> Manifest:
    """Return the manifest on which the files in a folder are based. A second copy of the folder has none."""
    found = locate(project, folder)
    return found if found.folder == str(folder) else Manifest()


def write(project: str, manifest: Manifest) -> None:
    """Replace a project's manifest."""
    ancestors = [each for each in dict.fromkeys(manifest.ancestors) if each != manifest.deployment]
    inode = os.stat(manifest.folder).st_ino
    content = msgspec.json.encode(
        msgspec.structs.replace(manifest, ancestors=ancestors[-ANCESTORS_MAX:], inode=inode)
    )
    replace_atomically(inputfiles.private_folder(project) / "manifest", content, 0o600)
