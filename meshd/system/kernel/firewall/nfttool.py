"""Runs nft(8) and converts its failures into errors. Code for specific nftables tables belongs elsewhere."""

import errno
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from subprocess import PIPE
from typing import Any, NamedTuple

from meshd.alarms import Alarm, AlarmKind
from meshd.errors import KernelError
from meshd.system.kernel.firewall import nftelements
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.netlink.own_events import OwnEvents

# The time limit for one run of nft. Loading 90,000 set elements (10,000 local endpoints) takes 2 s on an idle
# core.
NFT_TIMEOUT_S = 60.0
# The limit on the netlink size of the elements in a listing: about 10,000. nft needs 1.5 kB for each.
LISTED_BYTES_MAX = 1 << 19

OLDEST = "1.0.6"
_READS_ALL_SETS = "1.1.2"  # the first version that does not crash on ``sets_crashing_old_nft``
UNUSABLE = AlarmKind("nft-version", check="nftables", fatal=True)

NFT_MSG_NEWSET, NFT_MSG_GETSET = 9, 10
NFTA_SET_TABLE, NFTA_SET_NAME, NFTA_SET_USERDATA = 1, 2, 13
# In a set's user data: the entries that describe its key and its value, and how those of a constant begin.
_DESCRIPTIONS = (3, 4)
_CONSTANT = bytes((0, 4)) + (4).to_bytes(4, sys.byteorder)

_SBIN = "/usr/sbin:/sbin"


class UnusableNftError(KernelError):
    """The installed nft is too old for meshd or for another table, so retries fail until an operator acts."""

    def __init__(self, about: str, words: str, hint: str) -> None:
        super().__init__(about, hint, errno=errno.EOPNOTSUPP, words=words)

    @property
    def alarm(self) -> Alarm:
        """The alarm that reports this error."""
        return UNUSABLE(f"meshd cannot load firewall rules: {self.words}", self.hint)


class SetName(NamedTuple):
    """Identifies an nftables set or map."""

    family: str
    table: str
    name: str


def run(
    own_events: OwnEvents,
    arguments: list[str],
    script: str = "",
    *,
    about: str = "the firewall was not changed",
) -> str:
    """Run nft, and return its output. Raises KernelError with ``about`` and nft's message.

    Pass changes in ``script``, not in ``arguments``. The script is sent only after nft's pid has been
    registered in ``own_events``, so meshd recognises the resulting netlink events as its own.
    """
    program = shutil.which("nft", path=os.environ.get("PATH", os.defpath) + ":" + _SBIN)
    if program is None:
        raise KernelError(
            "the firewall", "install nftables", errno=errno.ENOENT, words="nft is not installed"
        )
    try:
        process = subprocess.Popen([program, *arguments], stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True)
    except OSError as error:  # out of descriptors, processes or memory
        raise KernelError(
            about, errno=error.errno or 0, words=f"nft cannot be run: {error.strerror}"
        ) from None
    with process:
        if script:  # a listing causes no events, and would only displace the pid of an earlier change
            own_events.register_child(process.pid)
        try:
            output, words = process.communicate(script, NFT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()
            raise KernelError(
                "the firewall", errno=errno.ETIMEDOUT, words=f"nft took over {NFT_TIMEOUT_S:.0f} s"
            ) from None
    if process.returncode in (-signal.SIGSEGV, -signal.SIGABRT):
        raise _crash_error(program, about, words)
    if process.returncode:
        first = (words.strip() or f"nft exited with status {process.returncode}").splitlines()[0]
        code = errno.EPERM if "not permitted" in words else errno.EINVAL
        by_kernel = code == errno.EPERM or "Could not process rule" in first
        if script and not by_kernel and _is_nft_older_than(program, OLDEST):
            raise UnusableNftError(
                about, f"nft is older than {OLDEST}", f"upgrade nftables to {OLDEST} or later"
            )
        raise KernelError(about, errno=code, words=first)
    return output


def _crash_error(program: str, about: str, stderr: str) -> KernelError:
    """Return the error for a crash of nft, with the tables that have caused it if those are known."""
    suspects = sets_crashing_old_nft() if _is_nft_older_than(program, _READS_ALL_SETS) else ()
    if not (tables := sorted({f"table {each.family} {each.table}" for each in suspects})):
        hint = "upgrade nftables: the usual cause is a table that another program wrote with a newer nft"
        return UnusableNftError(about, ": ".join(["nft crashed", *stderr.strip().splitlines()[:1]]), hint)
    # The host's nft would crash on the command that deletes the table, too.
    return UnusableNftError(
        about,
        f"nft crashes on {' and '.join(tables)}, which a newer nft wrote",
        f"upgrade nftables to {_READS_ALL_SETS} or later; or delete "
        f"{'those tables' if tables[1:] else 'that table'} with the newer nft, and stop the program that "
        "uses it, such as a container on the host's network",
    )


def _is_nft_older_than(program: str, version: str) -> bool:
    """Return whether nft is known to be older than ``version``."""
    with suppress(OSError, subprocess.SubprocessError):
        output = subprocess.check_output([program, "--version"], input="", text=True, timeout=NFT_TIMEOUT_S)
        if found := re.search(r"\d+(\.\d+)+", output):
            return [*map(int, found[0].split("."))] < [*map(int, version.split("."))]
    return False


def list_ruleset(own_events: OwnEvents) -> str:
    """Return the whole ruleset, without set elements if there are too many. Raises KernelError."""
    about = "the firewall cannot be listed"
    size = 0
    for each in _user_data_by_set():
        size += sum(map(len, dump_set(each, LISTED_BYTES_MAX)))
        if size > LISTED_BYTES_MAX:
            rules = run(own_events, ["-t", "list", "ruleset"], about=about)
            return "# The sets have too many elements to list.\n" + rules
    return run(own_events, ["list", "ruleset"], about=about)


def dump_set(name: SetName, bytes_max: int = sys.maxsize) -> list[bytes]:
    """Dump a set, if it exists, and stop after ``bytes_max``. Any thread may call this. Raises KernelError.

    The dump is not repeated after a concurrent change, because packets change a dynamic set all the time.
    """
    chunks: list[bytes] = []

    def take(chunk: bytes) -> None:
        nonlocal bytes_max
        chunks.append(chunk)
        bytes_max -= len(chunk)
        if bytes_max < 0:
            raise EOFError

    with netlink.connect("reading an nftables set", netlink.NETLINK_NETFILTER) as link, suppress(EOFError):
        try:
            link.dump_once(nftelements.dump_request(*name), take)
        except KernelError as error:
            if error.errno != errno.ENOENT:
                raise
    return chunks


def sets_crashing_old_nft() -> list[SetName]:
    """Return the sets of all tables that crash an older nft (plan/elements.py). Raises KernelError."""
    return [name for name, user_data in _user_data_by_set().items() if _describes_constant(user_data)]


def _user_data_by_set() -> dict[SetName, bytes]:
    with netlink.connect("reading the nftables sets", netlink.NETLINK_NETFILTER) as link:
        chunks = link.dump(nftelements.pack_request(NFT_MSG_GETSET))
    sets = frames.parse(chunks, nftelements.SUBSYSTEM << 8 | NFT_MSG_NEWSET, nftelements.NFGENMSG)
    return {
        SetName(
            nftelements.FAMILY_NAMES.get(family, ""),
            frames.parse_string(attrs.get(NFTA_SET_TABLE)),
            frames.parse_string(attrs.get(NFTA_SET_NAME)),
        ): attrs.get(NFTA_SET_USERDATA, b"")
        for (family, _), attrs in sets
    }


def _describes_constant(user_data: bytes) -> bool:
    while len(user_data) >= 2:
        kind, size = user_data[:2]
        if kind in _DESCRIPTIONS and user_data.startswith(_CONSTANT, 2):
            return True
        user_data = user_data[2 + size :]
    return False


def delete_table_script(table: str, families: Iterable[str]) -> str:
    """Return an nft script that deletes ``table`` in each of ``families``.

    The script first creates each table, so that the deletion also succeeds if the table was missing.
    """
    return "".join(f"table {family} {table}\ndelete table {family} {table}\n" for family in families)


def parse_json_listing(output: str) -> list[dict[str, Any]]:
    """Parse the output of nft -j.

    Raises ValueError if the output is not JSON. nft 1.0.6 prints such output for a table with the flag
    ``owner``.
    """
    return json.loads(output)["nftables"]  # type: ignore[no-any-return]
