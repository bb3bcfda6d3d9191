"""The protocol between a command for all hosts and its workers, and a worker's state.

The command calls an operation with one message. The worker answers with an ITEM for each value that the
operation yields, and then with a RESULT or an ERROR. A message is MessagePack, preceded by its length.
"""

import struct
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from meshctl.client import Client
from meshctl.compose.files.inputs import Inputs
from meshctl.compose.local.rollout import Rollout
from meshctl.compose.model.placement import Placement
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import Compose, Project
from meshctl.errors import CommandError

F = TypeVar("F", bound=Callable[..., Any])

GREETING = "meshd-worker-protocol-"
# Only equal protocols work together. `make check` fails if an operation's signature changes and this number
# does not (tests/offered/worker.py). Also raise it if a call keeps its signature but changes its meaning.
PROTOCOL = "4"
ITEM, RESULT, ERROR, HEARTBEAT = "item", "result", "error", "heartbeat"
HEARTBEAT_S = 5.0
LENGTH = struct.Struct("!I")
OPERATIONS: dict[str, Callable[..., Any]] = {}


class Session:
    """A worker's state. Operations set the fields as the command proceeds."""

    command: Compose  # the user's files, which this host may not have yet
    project: Project  # as read on the origin, the host on which the command was typed
    placement: Placement
    inputs: Inputs
    plan: Plan
    rollout: Rollout
    is_deploying = False  # the command has begun to change hosts

    def __init__(self, client: Client, cleanup: ExitStack) -> None:
        host = client.get("status")["host"]
        self.client = client
        self.cleanup = cleanup
        self.me: str = host["name"]
        self.id: str = host["id"]

    def describe(self, error: CommandError) -> str:
        """Format an error, without "nothing was changed" once the deployment has begun."""
        return error.what if self.is_deploying else str(error)


def operation(function: F) -> F:
    """Let a command call this function in a worker. Its name and type hints are part of the protocol."""
    OPERATIONS[function.__name__] = function
    return function


def encode(kind: str, body: object = None) -> bytes:
    """Return a message with its length. The ``kind`` of a call is the operation's name."""
    message = msgspec.msgpack.encode((kind, body), enc_hook=Path.__fspath__)
    return LENGTH.pack(len(message)) + message


def receive(read: Callable[[int], bytes]) -> tuple[str, Any]:
    """Read a message's kind and body. Raises EOFError."""

    def read_exactly(size: int) -> bytearray:
        found = bytearray()
        while len(found) < size:
            if not (chunk := read(size - len(found))):
                raise EOFError
            found += chunk
        return found

    (length,) = LENGTH.unpack(read_exactly(LENGTH.size))
    return msgspec.msgpack.decode(read_exactly(length), type=tuple[str, Any])


def convert(value: object, hint: Any) -> Any:
    """Give a received value the type of an operation's parameter or result."""
    return msgspec.convert(value, hint, dec_hook=lambda path_type, text: path_type(text))
