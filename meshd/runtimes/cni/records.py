"""The protocol between the CNI executable (cli/meshcni/plugin.py) and the daemon.

A message is a sequence of fields, called records here. Each is a tag byte, a four-byte big-endian length, and
the value. JSON is not used because importing an encoder would slow the executable's start.
"""

import os
import struct
import sys
from collections.abc import Iterable, Iterator, Mapping, Set
from pathlib import Path

import msgspec
import structlog

from meshd.config import CNI_BODY_MAX_BYTES
from meshd.errors import BadRequest
from meshd.system.kernel.devices.inside import Step

log = structlog.get_logger("meshd.cni")

QUEUE = "cni-del"
"""The directory in run_dir where the executable queues a DEL while the daemon is down. It is on tmpfs,
because a reboot ends all attachments anyway.
"""
PROTOCOL = b"1"
_HEAD = struct.Struct(">cI")
_KNOWN = b"VECTKLARS"


class CniCall(msgspec.Struct, frozen=True):
    """A request from the executable."""

    environment: Mapping[str, str]  # CNI_*, except CNI_PATH
    config: bytes  # the executable's stdin
    # The fields from here on are set only if the CNI executable inspected the container's namespace, as it
    # does for ADD and CHECK.
    turn: int = 1  # 1 for a first request; 2 if the daemon asked to have it repeated (``recheck_response``)
    cookie: int = 0  # the namespace's SO_NETNS_COOKIE
    # The kernel's netlink replies about the container's interface, addresses and routes. ``link`` is empty if
    # the interface does not exist.
    link: bytes = b""
    addresses: bytes = b""
    routes: bytes = b""
    # The pid of the executable, which waits inside the network namespace. It is 0 if the executable is in
    # another PID namespace than the daemon.
    pid: int = 0
    # Whether the daemon may ask the CNI executable which sockets the runtime holds for this container.
    looks: bool = False
    sockets: Set[int] = frozenset()  # inodes of sockets by which the runtime reserves the container's ports


def _decode_records(body: bytes) -> Iterator[tuple[bytes, bytes]]:
    at = 0
    while at < len(body):
        if len(body) - at < _HEAD.size:
            raise BadRequest("a record is truncated")
        tag, length = _HEAD.unpack_from(body, at)
        at += _HEAD.size
        if len(body) - at < length:
            raise BadRequest("a record is truncated")
        yield tag, body[at : at + length]
        at += length


def parse_request(body: bytes) -> CniCall:
    """Read a request. Raises BadRequest."""
    found = dict(_decode_records(body))
    if found.get(b"V") != PROTOCOL or any(tag not in _KNOWN for tag in found):
        what = "the CNI executable and the daemon are of different versions"
        raise BadRequest(what, "run meshctl cni install again")
    pairs = [
        pair.partition("=") for pair in found.get(b"E", b"").decode(errors="replace").split("\0") if pair
    ]
    return CniCall(
        environment={key: value for key, _, value in pairs},
        config=found.get(b"C", b""),
        turn=2 if found.get(b"T") == b"2" else 1,
        cookie=int.from_bytes(found.get(b"K", b"")[:8], sys.byteorder),
        link=found.get(b"L", b""),
        addresses=found.get(b"A", b""),
        routes=found.get(b"R", b""),
        looks=found.get(b"S") == b"",
        sockets=frozenset(map(int, filter(bytes.isdigit, found.get(b"S", b"").split(b",")))),
    )


def _encode_records(records: Iterable[tuple[bytes, bytes]]) -> bytes:
    return b"".join(_HEAD.pack(tag, len(value)) + value for tag, value in [*records, (b".", b"")])


def success_response(
    output: bytes = b"",
    steps: Iterable[Step] = (),
    *,
    created: bool = True,
    warnings: Iterable[str] = (),
    wants_search_list: bool = False,
) -> bytes:
    """Build a success response. The executable runs ``steps`` and then prints ``output`` to stdout.

    If a step fails and ``created`` is set, the executable asks the daemon to delete the endpoint.
    ``warnings`` go to stderr; an older executable skips them. With ``wants_search_list``, the executable
    later reports the container's DNS search list.
    """
    existed = [] if created else [(b"n", b"")]
    lines = [(b"w", _single_line(warning).encode()) for warning in warnings]
    wanted = [(b"r", b"")] if wants_search_list else []
    return _encode_records([*existed, *map(Step.record, steps), *lines, *wanted, (b"O", output)])


def encode_error_response(code: int, what: str, hint: str) -> bytes:
    """Build an error response with a CNI error code, a message and a hint."""
    return _encode_records([(b"F", "\0".join((str(code), _single_line(what), _single_line(hint))).encode())])


def recheck_response() -> bytes:
    """Ask the executable to inspect the namespace and repeat its request.

    ADD needs this if the interface that the executable saw is being deleted. A first DEL request does not
    describe the namespace. So DEL needs this if the endpoint may be one whose record was rebuilt after state
    loss, which can only be recognised by its interface.
    """
    return _encode_records([(b"a", b"")])


def ask_socket_owner(inodes: Iterable[int]) -> bytes:
    """Ask the executable which of these sockets the runtime has bound to reserve this container's ports."""
    return _encode_records([(b"s", b",".join(b"%d" % inode for inode in inodes))])


def _single_line(text: str) -> str:
    return " ".join(text.replace("\0", " ").split())


def has_queued_deletes(run_dir: Path) -> bool:
    """Return whether the queue's directory has any file."""
    try:
        return bool(os.listdir(f"{run_dir}/{QUEUE}"))
    except OSError:
        return False


def queued_del_requests(run_dir: Path) -> Iterator[tuple[Path, bytes]]:
    """Yield the path and contents of each queued DEL, oldest first. The caller deletes the files."""
    folder = run_dir / QUEUE
    try:
        names = sorted(name for name in os.listdir(folder) if not name.startswith("."))
    except OSError:
        return
    for name in names:
        path = folder / name
        try:
            yield path, path.read_bytes()[:CNI_BODY_MAX_BYTES]
        except OSError as error:
            log.warning("a queued request cannot be read", path=str(path), error=error.strerror, seldom=True)
