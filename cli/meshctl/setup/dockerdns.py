"""Adds meshd's name server to the resolvers in Docker's daemon.json, for ``meshctl docker dns``."""

import contextlib
import ipaddress
import itertools
import json
import os
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from meshctl.errors import Failed
from meshctl.setup import files

DAEMON_JSON = Path("/etc/docker/daemon.json")
NAME_SERVER = "169.254.53.53"
USED_MAX = 3  # Docker ignores any further resolvers
PROC = Path("/proc")


def add_meshd_resolver(path: Path | None, redirected: Sequence[str]) -> tuple[Path, list[str], bool]:
    """Edit Docker's settings. Returns the file, its resolvers, and whether it has changed. Raises Failed.

    Without ``path``, the file is the one that the running dockerd reads. ``redirected`` lists the site's
    resolvers whose queries meshd redirects.
    """
    flags = dict(_dockerd_flags())
    if "--dns" in flags:
        raise Failed(
            "dockerd runs with --dns, and would refuse to start with dns in daemon.json too",
            f"add --dns {NAME_SERVER} after that option, or remove the option and restart Docker first",
            unchanged=True,
        )
    path = path or Path(flags.get("--config-file") or DAEMON_JSON)
    target = path.resolve()  # keep a symbolic link
    try:
        before = target.stat() if target.exists() else None
        settings = _parse_daemon_json(path, target.read_bytes() if before else b"")
        resolvers = _updated_resolvers(path, settings.get("dns") or [], redirected)
        if resolvers == settings.get("dns"):
            return path, resolvers, False
        content = json.dumps(settings | {"dns": resolvers}, indent=2, ensure_ascii=False) + "\n"
        target.parent.mkdir(mode=0o755, exist_ok=True)
        mode, owner = (
            (stat.S_IMODE(before.st_mode), (before.st_uid, before.st_gid)) if before else (0o644, None)
        )
        files.replace_atomically(target, content.encode(), mode, owner)
    except OSError as error:
        raise Failed(f"{path}: {error.strerror}", "run this as root, or use --file", unchanged=True) from None
    return path, resolvers, True


def _parse_daemon_json(path: Path, content: bytes) -> dict[str, Any]:
    def unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        if len(found := dict(pairs)) < len(pairs):
            raise ValueError("a key appears twice")
        return found

    try:
        settings = json.loads(content, object_pairs_hook=unique) if content.strip() else {}
    except (ValueError, RecursionError) as error:
        raise Failed(f"{path} is not valid JSON: {error}", "correct the file", unchanged=True) from None
    if not isinstance(settings, dict):
        raise Failed(f"{path} does not hold a JSON object", "correct the file", unchanged=True)
    return settings


def _updated_resolvers(path: Path, present: object, redirected: Sequence[str]) -> list[str]:
    """Return the new value of "dns".

    The site's resolvers stay in front, because containers on no meshd network cannot use meshd's name server.
    Containers on internal networks cannot reach them, and so fall back on meshd's.
    """
    try:
        if not isinstance(present, list):
            raise TypeError
        first = [str(ipaddress.ip_address(f"{each}")) for each in present][:1]
    except (TypeError, ValueError):
        raise Failed(
            f"dns in {path} is not a list of addresses", "correct the file", unchanged=True
        ) from None
    if first and first[0] not in (NAME_SERVER, *redirected):
        raise Failed(
            f"{path} names the resolver {first[0]}, whose queries meshd does not redirect",
            "add it to [dns] upstream in meshd.toml, restart meshd, and run this again",
            unchanged=True,
        )
    if NAME_SERVER in present[:USED_MAX]:
        return present
    site = [each for each in present if each != NAME_SERVER] or redirected[: USED_MAX - 1]
    if not site:
        raise Failed(
            "this host has no resolver that containers can reach",
            f"add one to /etc/resolv.conf, or start meshd's containers with --dns {NAME_SERVER}",
            unchanged=True,
        )
    return [*site[: USED_MAX - 1], NAME_SERVER, *site[USED_MAX - 1 :]]


def _dockerd_flags() -> Iterator[tuple[str, str]]:
    """Yield the long options of this host's dockerd with their values. Docker in a container is skipped."""
    own = (PROC / "self/ns/net").readlink()
    for process in PROC.glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has exited, or belongs to another user
            words = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
            if Path(words[0]).name == "dockerd" and (process / "ns/net").readlink() == own:
                for word, following in itertools.pairwise(words):
                    flag, equals, value = word.partition("=")
                    if flag.startswith("--"):
                        yield flag, value if equals else following
