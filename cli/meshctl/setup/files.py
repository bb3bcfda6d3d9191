"""Builds and writes the configuration files of init and join.

Each file is first written under a temporary name in the same directory, so a full disk or a kill never leaves
a partial file.

``write_new_files`` creates all of a host's configuration files or none. It uses link(2), which unlike
rename(2) refuses to replace an existing file. ``replace_atomically`` does replace a file, such as one that an
earlier version installed.
"""

import contextlib
import json
import os
import pwd
import secrets
import stat
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from meshctl.errors import Failed, WrongUsage, os_error_text

if TYPE_CHECKING:
    from meshctl.setup.token import Token

GOSSIP_PORT = 7947  # the daemon's default UDP and TCP port for gossip
USER = "meshd"  # owns the configuration files, if this user exists
EXISTS_HINT = (
    "this host is already set up: systemctl start meshd, or in a lab meshctl lab start HOST; "
    "to start over: meshctl leave, then remove its meshd.toml, cluster.toml, "
    "keyring and state_dir (/var/lib/meshd)"
)


class NewFile(NamedTuple):
    """A file to write: its name in the directory, permission bits, content."""

    name: str
    mode: int
    text: str


def format_seed_address(address: str, port: int | None) -> str:
    """Format ADDRESS:PORT, with an IPv6 address in brackets. The port defaults to GOSSIP_PORT."""
    return f"[{address}]:{port or GOSSIP_PORT}" if ":" in address else f"{address}:{port or GOSSIP_PORT}"


def build_config_files(
    directory: Path, token: "Token", port: int | None, /, **own: str | None
) -> list[NewFile]:
    """Return the files keyring, cluster.toml and meshd.toml, in the order in which to write them.

    meshd.toml comes last, so that a daemon never finds it without the keyring. ``own`` holds the options
    --name, --bind and --advertise.
    """
    if not str(directory.absolute()).isprintable():
        raise WrongUsage("--config-dir: a configuration file cannot name a directory with such characters")
    tables: dict[str, dict[str, Any]] = {
        "host": {"name": own["name"]},
        "gossip": {
            "bind": own["bind"],
            "advertise": own["advertise"],
            "port": None if port == GOSSIP_PORT else port,
            # The first seed decides this host's IP version, and a name may have addresses of both.
            "seeds": [*token.seeds, *token.names] or None,
            "keyring": str(directory.absolute() / "keyring"),
        },
        "pools": {"v6": list(token.v6) or None},
    }
    told = _cluster_toml(token)
    return [
        NewFile("keyring", 0o600, token.key + "\n"),
        # A token from an older version has nothing to store in cluster.toml, so the file is omitted.
        *([NewFile("cluster.toml", 0o600, told)] if told else []),
        NewFile("meshd.toml", 0o640, toml(tables)),
    ]


def _cluster_toml(token: "Token", **seeds: Sequence[str]) -> str:
    told = {"operator": token.operator, "secret": token.secret, "former": list(token.former), **seeds}
    return "".join(_toml_key_lines({key: value or None for key, value in told.items()}))


def write_token(keyring: Path, token: "Token", extra: Mapping[str, Sequence[str]]) -> None:
    """Replace the token of a host that is already set up. Raises Failed.

    The token's seeds (addresses of members) go into cluster.toml. Seeds in that file tell the daemon to
    rejoin with the token's ring key, although the daemon already has a keyring in its state directory.
    ``extra`` holds that file's other lists of seeds.
    """
    # Store the cluster's permanent secret in cluster.toml, so that the daemon does not derive it from the
    # ring key. Then, if writing the new keyring fails, the new cluster.toml still works with the old keyring.
    token = token._replace(secret=token.cluster_secret)
    texts = {
        keyring.with_name("cluster.toml"): _cluster_toml(token, seeds=token.seeds, **extra),
        keyring: token.key + "\n",
    }
    _replace(keyring.parent, texts)


def write_cluster_toml(keyring: Path, content: dict[str, Any]) -> None:
    """Replace the cluster.toml beside ``keyring``. Raises Failed."""
    _replace(keyring.parent, {keyring.with_name("cluster.toml"): "".join(_toml_key_lines(content))})


def _replace(directory: Path, texts: Mapping[Path, str]) -> None:
    try:
        for path, text in texts.items():
            with _temporary_file(path, text.encode(), 0o600) as draft:
                _chown_to_daemon(draft)
                draft.rename(path)
        _fsync_directory(directory)
    except OSError as error:
        raise unwritable_path_error(directory, error, "--config-dir") from None


def toml(tables: dict[str, dict[str, Any]]) -> str:
    """Format tables of strings, numbers and lists as TOML, omitting None values and empty tables.

    The values are written as JSON, which for these types is valid TOML.
    """
    written = {table: "".join(_toml_key_lines(keys)) for table, keys in tables.items()}
    return "".join(f"[{table}]\n{lines}" for table, lines in written.items() if lines)


def _toml_key_lines(keys: dict[str, Any]) -> Iterator[str]:
    for key, value in keys.items():
        if value is not None:
            yield f"{key} = {json.dumps(value, ensure_ascii=False)}\n"


def write_new_files(directory: Path, files: list[NewFile]) -> None:
    """Write all ``files`` into ``directory``, creating it if needed. On failure, undo and raise Failed."""
    made = False
    placed: list[Path] = []
    try:
        made = not directory.exists()
        directory.mkdir(mode=0o750, parents=True, exist_ok=True)
        if made:
            _chown_to_daemon(directory)
        for file in files:
            path = directory / file.name
            with _temporary_file(path, file.text.encode(), file.mode) as draft:
                _chown_to_daemon(draft)
                os.link(draft, path)
            placed.append(path)
        _fsync_directory(directory)
    except OSError as error:
        for path in placed:
            path.unlink(missing_ok=True)
        if made:
            with contextlib.suppress(OSError):
                directory.rmdir()
        if isinstance(error, FileExistsError) and (path := error.filename2):  # only link(2) sets filename2
            raise Failed(f"{path} already exists", EXISTS_HINT, unchanged=True) from None
        raise unwritable_path_error(directory, error, "--config-dir") from None


def replace_atomically(path: Path, content: bytes, mode: int, owner: tuple[int, int] | None = None) -> bool:
    """Replace a file atomically, and return whether it changed. ``owner`` is (uid, gid). Raises OSError."""
    if path.is_file() and stat.S_IMODE(path.stat().st_mode) == mode and path.read_bytes() == content:
        return False
    with _temporary_file(path, content, mode) as draft:
        if owner is not None:
            os.chown(draft, *owner)
        draft.rename(path)
    return True


def unwritable_path_error(path: Path, error: OSError, option: str) -> Failed:
    """Build the error for a path that cannot be written. ``option`` is the flag that selects another path."""
    hint = f"run as root, or choose a writable directory with {option}"
    what = f"{path} cannot be written: {os_error_text(error)}"
    return Failed(what, hint if isinstance(error, PermissionError) else "", unchanged=True)


@contextlib.contextmanager
def _temporary_file(path: Path, content: bytes, mode: int) -> Iterator[Path]:
    """Write and sync a temporary file next to ``path``. It is removed afterwards unless it was renamed."""
    draft = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with open(descriptor, "wb") as stream:
            stream.write(content)
            stream.flush()
            os.fchmod(descriptor, mode)
            os.fsync(descriptor)
        yield draft
    finally:
        draft.unlink(missing_ok=True)


def _chown_to_daemon(path: Path) -> None:
    with contextlib.suppress(KeyError):  # no such user: meshd is not installed as a service
        user = pwd.getpwnam(USER)
        if os.geteuid() == 0:
            os.chown(path, user.pw_uid, user.pw_gid)


def _fsync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
