"""What all platforms share: the cache, this machine's Debian mirrors, and a snapshot of the checkout."""

import fcntl
import os
import platform
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
USER_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
CACHE = Path(os.environ.get("MESHD_TEST_CACHE") or USER_CACHE / "meshd-tests").resolve()
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"

BUILD_ATTEMPTS = 2
"""A build downloads packages, and a mirror may fail once."""
BUILD_S = 3600


class BuildError(Exception):
    """A platform could not be prepared."""


def call(*command: str | Path, **options) -> str:
    """Run a build step and return its standard output. Raise BuildError with its output if it fails."""
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, **options
    )
    if done.returncode:
        output = (done.stdout + done.stderr)[-4000:]
        raise BuildError(f"{' '.join(map(str, command))} exited with status {done.returncode}:\n{output}")
    return done.stdout


@contextmanager
def outside_time_limit() -> Iterator[None]:
    """Give a shared build its own time limit, so that it does not use up that of the first test to need it."""
    remaining, _ = signal.getitimer(signal.ITIMER_REAL)  # pytest-timeout's timer, or 0
    signal.setitimer(signal.ITIMER_REAL, remaining and max(remaining, BUILD_S))
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, remaining)


@contextmanager
def locked(name: str) -> Iterator[None]:
    """Keep other test runs from changing the cache entry ``name``."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def cached(name: str, build: Callable[[Path], None]) -> Path:
    """Return the cache folder ``name``. If it is missing, ``build`` first fills an empty folder."""
    folder, unfinished = CACHE / name, CACHE / f"{name}.unfinished"
    with outside_time_limit(), locked(name):
        for attempt in range(1, BUILD_ATTEMPTS + 1):
            if folder.exists():
                break
            print(f"building {folder}", flush=True)
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir()
            try:
                build(unfinished)
                unfinished.rename(folder)
            except BuildError as error:
                if attempt == BUILD_ATTEMPTS:
                    raise
                print(error, flush=True)
    return folder


def apt_source(release: str, suffix: str = "") -> str:
    """Return a sources.list line for a Debian release, on the mirror that this machine uses for its own.

    ``suffix`` is "-security" for the security archive."""
    own = platform.freedesktop_os_release().get("VERSION_CODENAME", "")
    query = ("--no-release-info", "--format", "$(RELEASE) $(REPO_URI)", "Component: main")
    mirrors = dict(line.split() for line in reversed(call("apt-get", "indextargets", *query).splitlines()))
    for suite in (own + suffix, "stable" + suffix, "oldstable" + suffix):
        if suite in mirrors:
            return f"deb [signed-by={KEYRING}] {mirrors[suite]} {release}{suffix} main"
    raise BuildError(f"apt has no source for {own}{suffix}; add one to /etc/apt/sources.list.d")


def snapshot(folder: Path) -> None:
    """Copy the checkout without Git, .venv and caches, so that editing it does not disturb a run."""

    def ignore(parent: str, names: list[str]) -> set[str]:
        output = ("build", "dist") if Path(parent) == CHECKOUT else ()
        caches = (".*cache", ".hypothesis", "*.pyc.*")  # another run may be writing these
        return shutil.ignore_patterns(".git", ".venv", *caches, *output)(parent, names)

    shutil.copytree(CHECKOUT, folder, symlinks=True, ignore=ignore)
    call("chmod", "-R", "a+rX", folder)  # the lab's daemons run as another user


def environment(name: str, venv: Path) -> dict[str, str]:
    """Return the environment for a command on the platform ``name``. MESHD_* variables are passed on."""
    passed = {key: value for key, value in os.environ.items() if key.startswith("MESHD_")}
    return passed | {
        "MESHD_PLATFORM": name,
        "PATH": f"{venv}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        "HOME": "/root",
        "LANG": "C.UTF-8",
        "PYTHONUNBUFFERED": "1",
    }
