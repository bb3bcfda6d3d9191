"""Programs of a newer Debian release, unpacked into the test cache. This machine's apt state is not changed."""

import hashlib
import shlex
import shutil
from pathlib import Path

from tests.platforms.common import CACHE, apt_source, cached, call, locked

DOWNLOAD_S = 900


def unpack(release: str, *packages: str) -> Path:
    """Return a folder with the files of these packages, without their dependencies. Downloads on first use."""

    def build(folder: Path) -> None:
        downloads = folder / "downloads"
        downloads.mkdir()
        index = CACHE / f"{release}-index"
        with locked(index.name):
            (index / "lists/partial").mkdir(parents=True, exist_ok=True)
            (index / "sources.list").write_text(f"{apt_source(release)}\n")
            call(*apt(index), "update", "--error-on=any", timeout=DOWNLOAD_S)
            call(*apt(index), "download", *packages, cwd=downloads, timeout=DOWNLOAD_S)
        for package in downloads.glob("*.deb"):
            call("dpkg-deb", "--extract", package, folder)
        shutil.rmtree(downloads)

    return cached(_name(release, *packages), build)


def program(release: str, path: str, *packages: str) -> Path:
    """Return a script that runs the program ``path`` of a release with that release's libraries.

    ``packages`` must provide the program and its libraries, except libc6. The script has the program's name
    and is alone in its folder, so that the folder can be put on PATH.
    """
    root = unpack(release, *packages, "libc6")
    folders = [*root.glob("usr/lib/*-linux-gnu"), *root.glob("lib/*-linux-gnu")]  # Debian 12 has both
    loader = next(each for folder in folders for each in folder.glob("ld-linux*"))
    libraries = ":".join(map(str, folders))
    command = shlex.join(map(str, (loader, "--library-path", libraries, root / path.lstrip("/"))))

    def build(folder: Path) -> None:
        script = folder / Path(path).name
        script.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        script.chmod(0o755)

    return cached(_name(release, Path(path).name, command), build) / Path(path).name


def provide_downloads(root: Path, base: Path, release: str, *command: str) -> None:
    """Give the system in ``root``, which has no internet, what `apt update` and an apt-get ``command`` would fetch.

    ``base`` is the root file system from which that system was made.
    """
    status = base / "var/lib/dpkg/status"

    def download(folder: Path) -> None:
        (folder / "lists/partial").mkdir(parents=True)
        (folder / "sources.list").write_text(f"{apt_source(release)}\n")
        apt_get = apt(folder, status=shutil.copy(status, folder))
        call(*apt_get, "update", "--error-on=any", timeout=DOWNLOAD_S)
        call(*apt_get, "--yes", "--download-only", *command, timeout=DOWNLOAD_S)

    folder = cached(_name(release, "downloads", *command, status.read_text()), download)
    for other in root.glob("etc/apt/sources.list.d/*"):
        other.unlink()
    shutil.copy(folder / "sources.list", root / "etc/apt/sources.list")
    shutil.copytree(folder / "lists", root / "var/lib/apt/lists", dirs_exist_ok=True)
    shutil.copytree(folder / "archives", root / "var/cache/apt/archives", dirs_exist_ok=True)


def _name(release: str, *words: str) -> str:
    return f"{release}-{words[0]}-{hashlib.sha256(' '.join(words).encode()).hexdigest()[:8]}"


def apt(index: Path, status: str = "/dev/null") -> list[str]:
    """Return an apt-get that keeps its files in ``index``. The file ``status`` lists the installed packages."""
    settings = {
        "Dir::Etc::sourcelist": index / "sources.list",
        "Dir::Etc::sourceparts": "-",
        "Dir::State::lists": index / "lists",
        "Dir::State::status": status,
        "Dir::State::extended_states": index / "extended_states",
        "Dir::Cache": index,
        "Acquire::Languages": "none",
        "APT::Sandbox::User": "root",  # apt's own user cannot write to root's cache folder
    }
    return ["apt-get", *(f"--option={key}={value}" for key, value in settings.items())]
