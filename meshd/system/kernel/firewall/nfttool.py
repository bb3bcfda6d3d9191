"""Runs nft(8) and converts its failures into errors. Code for specific nftables tables belongs elsewhere."""

import errno
import json
import os
import shutil
import subprocess
from collections.abc import Iterable
from subprocess import PIPE
from typing import Any

from meshd.errors import KernelError
from meshd.system.kernel.netlink.own_events import OwnEvents

# The time limit for one run of nft. Loading 90,000 set elements (10,000 local endpoints) takes 2 s on an idle
# core.
NFT_TIMEOUT_S = 60.0

_SBIN = "/usr/sbin:/sbin"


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
    if process.returncode:
        first = (words.strip() or f"nft exited with status {process.returncode}").splitlines()[0]
        code = errno.EPERM if "not permitted" in words else errno.EINVAL
        raise KernelError(about, errno=code, words=first)
    return output


def deletion(table: str, families: Iterable[str]) -> str:
    """Return an nft script that deletes ``table`` in each of ``families``.

    The script first creates each table, so that the deletion also succeeds if the table was missing.
    """
    return "".join(f"table {family} {table}\ndelete table {family} {table}\n" for family in families)


def listed(output: str) -> list[dict[str, Any]]:
    """Parse the output of nft -j.

    Raises ValueError if the output is not JSON. nft 1.0.6 prints such output for a table with the flag
    ``owner``.
    """
    return json.loads(output)["nftables"]  # type: ignore[no-any-return]
