"""A blocking AF_NETLINK socket that sends batches of requests and matches the answers by sequence number.

A netlink socket stays in the namespace that it was opened in. The kernel does the work during sendmsg()
(deleting a link takes 20-40 ms), so all calls belong in one worker thread.

Layouts: linux/netlink.h. Extended acknowledgements: Documentation/userspace-api/netlink/intro.rst."""

import errno
import fcntl
import os
import socket
import struct
from array import array
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import NamedTuple

from meshd import config
from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.netlink import frames, mmsg

# The size of a request socket's receive buffer. The default, 208 KiB, would overflow if a whole batch of
# requests failed, because each error reply takes 1 KiB.
NETLINK_COMMAND_RCVBUF_BYTES = 4 * 1024 * 1024
NETLINK_DUMP_TRIES = 4  # attempts at a dump that concurrent changes keep interrupting
NETLINK_REPLY_S = 10.0  # receive timeout; the kernel answers at once, so a missing answer has been lost

NETLINK_ROUTE, NETLINK_NETFILTER = 0, 12
SOL_NETLINK = 270
NETLINK_ADD_MEMBERSHIP, NETLINK_CAP_ACK, NETLINK_EXT_ACK, NETLINK_GET_STRICT_CHK = 1, 10, 11, 12
SO_SNDBUFFORCE, SO_RCVBUFFORCE, SO_RCVTIMEO = 32, 33, 20
SIOCGIFINDEX, SIOCGSKNS = 0x8933, 0x894C  # linux/sockios.h; SIOCGSKNS needs CAP_NET_ADMIN

_IFREQ = struct.Struct("=16si20x")  # struct ifreq (linux/if.h): name, ifindex, the rest of the union
_SEQUENCE, _SEQUENCE_AT = struct.Struct("=I"), 8
_SIGNED = struct.Struct("=i")
_RECEIVE_BYTES = 1 << 17  # four times the largest dump buffer the kernel fills (32 KiB)


def enlarge_receive_buffer(sock: socket.socket, receive_bytes: int) -> None:
    """Set the size of a socket's receive buffer.

    Without CAP_NET_ADMIN the size is capped at rmem_max, which by default holds a few hundred datagrams.
    """
    try:
        sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, receive_bytes)
    except PermissionError:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)


def enlarge_send_buffer(sock: socket.socket, send_bytes: int) -> None:
    """Set the size of a socket's send buffer. In a user namespace, the size is capped at wmem_max."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, SO_SNDBUFFORCE, send_bytes)
    except PermissionError:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, send_bytes)


def open_socket(protocol: int, receive_bytes: int) -> socket.socket:
    """Open and bind a netlink socket in the current namespace. Raises OSError."""
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)
    try:
        enlarge_receive_buffer(sock, receive_bytes)
        sock.bind((0, 0))
    except BaseException:
        sock.close()
        raise
    return sock


class _BatchReplies:
    """The kernel's answers to the requests with the sequence numbers ``first`` to ``last``."""

    def __init__(self, first: int, last: int) -> None:
        self._first = first
        self._last = last
        self.errors: dict[int, KernelError] = {}
        self.replies: dict[int, bytes] = {}

    def add(self, chunk: bytes | None) -> bool:
        """Add the answers in a received buffer. Return whether the last request has been acknowledged."""
        if chunk is None:
            raise OSError(errno.EMSGSIZE, "answer larger than the receive buffer")
        for kind, flags, start, end in frames.split_messages(chunk):
            answered = _SEQUENCE.unpack_from(chunk, start + _SEQUENCE_AT)[0]
            if not self._first <= answered <= self._last:
                continue
            if kind != frames.NLMSG_ERROR:
                self.replies[answered - self._first] = chunk[start:end]
                continue
            if _SIGNED.unpack_from(chunk, start + frames.HEADER_BYTES)[0]:
                self.errors[answered - self._first] = _parse_error(chunk, start, end, flags)
            if answered == self._last:
                return True
        return False


class Netlink:
    """A netlink request socket. Only one thread may use it at a time."""

    def __init__(self, protocol: int = NETLINK_ROUTE) -> None:
        self._sock = open_socket(protocol, NETLINK_COMMAND_RCVBUF_BYTES)
        self._sock.setsockopt(SOL_NETLINK, NETLINK_EXT_ACK, 1)
        self._sock.setsockopt(SOL_NETLINK, NETLINK_CAP_ACK, 1)  # omit the request from error replies
        seconds, micros = divmod(int(NETLINK_REPLY_S * 1_000_000), 1_000_000)
        self._sock.setsockopt(socket.SOL_SOCKET, SO_RCVTIMEO, struct.pack("@ll", seconds, micros))
        with suppress(OSError):  # before Linux 4.20, the filters in dump requests are ignored
            self._sock.setsockopt(SOL_NETLINK, NETLINK_GET_STRICT_CHK, 1)
        # The socket's netlink port id. The kernel puts it into the events for changes made through this
        # socket.
        self.port_id: int = self._sock.getsockname()[0]
        self._next_sequence = 1
        self._buffer = bytearray(_RECEIVE_BYTES)

    def close(self) -> None:
        """Close the socket."""
        self._sock.close()

    def fileno(self) -> int:
        """Return the socket's descriptor, for ioctls."""
        return self._sock.fileno()

    @contextmanager
    def namespace(self) -> Iterator[int]:
        """Yield a descriptor of the namespace that this socket is in. Raises KernelError."""
        try:
            fd = fcntl.ioctl(self._sock, SIOCGSKNS)
        except OSError as error:
            raise _socket_error(error) from None
        try:
            yield fd
        finally:
            os.close(fd)

    def index_of(self, name: str) -> int | None:
        """Return a device's ifindex, or None if there is no such device. Raises KernelError.

        The lookup is an ioctl that takes no lock and is cheap. But if the device is missing, the kernel tries
        to load a module of that name, which is slow (net/core/dev_ioctl.c, dev_load).
        """
        try:
            found = fcntl.ioctl(self._sock, SIOCGIFINDEX, _IFREQ.pack(name.encode(), 0))
        except OSError as error:
            if error.errno == errno.ENODEV:
                return None
            raise _socket_error(error) from None
        return int(_IFREQ.unpack(found)[1])

    def transact(self, messages: Sequence[bytes]) -> list[KernelError | None]:
        """Send requests, and return each one's error or None. A failed request does not stop the others.

        Only the last request of a batch asks for an acknowledgement. That is 1.5-2 times as fast as having
        every request acknowledged.
        """
        answers: list[KernelError | None] = [None] * len(messages)
        for start, batch in _batches(messages):
            for index, error in self._exchange(batch).errors.items():
                answers[start + index] = error
        return answers

    def transact_run(self, data: bytearray, count: int, batch: int) -> list[KernelError | None]:
        """Like ``transact``, but ``data`` holds ``count`` equally long requests, sent ``batch`` at a time."""
        size = len(data) // count
        errors = self._send_and_read(data, [size] * count, batch * size).errors
        return [errors.get(index) for index in range(count)] if errors else [None] * count

    def send_transaction(
        self, messages: Sequence[bytes], begin: bytes, end: bytes, *, whole: bool = False
    ) -> list[KernelError]:
        """Send nf_tables requests as one transaction between ``begin`` and ``end``, and return any errors.

        Requests that exceed NETLINK_BATCH_BYTES are split into several transactions, and none is sent after
        one has failed. With ``whole``, the send buffer is enlarged instead. The acknowledgement is requested
        on the last request and not on ``end``, because kernels before 6.10 never acknowledge ``end``.
        """
        for _, batch in [(0, messages)] if whole else _batches(messages):
            first = self._allocate_sequence(len(batch) + 2)
            data = bytearray(b"".join([begin, *batch, end]))
            _assign_sequence_numbers(data, [*map(len, [begin, *batch, end])], first)
            data[len(data) - len(end) - len(batch[-1]) + 6] |= frames.ACK
            answers = _BatchReplies(first, first + len(batch))
            try:
                if whole and len(data) > config.NETLINK_BATCH_BYTES:
                    enlarge_send_buffer(self._sock, len(data))
                self.send(data)
                while not answers.add(self._receive()) and 0 not in answers.errors:
                    pass
            except OSError as error:
                self._drain(answers)
                answers.errors.setdefault(0, _socket_error(error))
            if answers.errors:
                return list(answers.errors.values())
        return []

    def get(self, messages: Sequence[bytes]) -> list[bytes | KernelError]:
        """Send requests that are answered by one message each; return the answers, header included."""
        answers: list[bytes | KernelError] = []
        for _, batch in _batches(messages):
            found = self._exchange(batch)
            for index in range(len(batch)):
                answer = found.errors.get(index) or found.replies.get(index)
                answers.append(answer or KernelError("netlink", errno=errno.ENODATA, words="no answer"))
        return answers

    def dump(self, message: bytes, *, settled: bool = True) -> list[bytes]:
        """Send a dump request, and return the buffers for ``frames.split_messages``. Raises KernelError.

        If a concurrent change interrupts a dump, objects may be missing from it, so the dump is retried. If
        every attempt is interrupted, the default is to raise. With ``settled=False``, the buffers of all
        attempts are returned instead, oldest first. They may include objects that no longer exist.
        """
        read: list[bytes] = []
        for _ in range(NETLINK_DUMP_TRIES):
            chunks: list[bytes] = []
            if self.dump_once(message, chunks.append):
                return chunks
            read += chunks
        if not settled:
            return read
        words = "every attempt was interrupted by concurrent changes"
        raise KernelError("reading the kernel's state", errno=errno.EINTR, words=words)

    def dump_once(self, message: bytes, take: Callable[[bytes], None]) -> bool:
        """Send a dump request, and pass each buffer to ``take`` while the kernel fills the next.

        Return False if a concurrent change interrupted the dump. Raises KernelError.
        """
        try:
            number = self.begin_dump(message)
            whole = True
            while True:
                chunk = self._receive()
                if chunk is None:
                    whole = False
                # A buffer with another sequence number is left over from an earlier, aborted exchange.
                elif _SEQUENCE.unpack_from(chunk, _SEQUENCE_AT)[0] == number:
                    piece = parse_dump_buffer(chunk)
                    whole &= not piece.interrupted
                    if piece.messages:
                        take(piece.messages)
                    if piece.last:
                        return whole
        except OSError as error:
            self._drain(_BatchReplies(1, 0))
            raise _socket_error(error) from None

    def begin_dump(self, message: bytes) -> int:
        """Send a dump request, and return its sequence number. Raises OSError.

        Each read makes the kernel queue the dump's next buffer. So the socket is empty only at the end of the
        dump (net/netlink/af_netlink.c, netlink_recvmsg).
        """
        number = self._allocate_sequence(1)
        data = bytearray(message)
        kind, flags = struct.unpack_from("=HH", data, 4)
        frames.HEADER.pack_into(data, 0, len(data), kind, flags | frames.DUMP, number, 0)
        self.send(data)
        return number

    def _exchange(self, batch: Sequence[bytes]) -> _BatchReplies:
        return self._send_and_read(bytearray(b"".join(batch)), [*map(len, batch)])

    def _send_and_read(self, data: bytearray, sizes: Sequence[int], cut: int = 0) -> _BatchReplies:
        """Send concatenated requests and read the answers.

        If ``cut`` is not 0, ``data`` is sent as datagrams of ``cut`` bytes each.
        """
        first = self._allocate_sequence(len(sizes))
        _assign_sequence_numbers(data, sizes, first)
        data[len(data) - sizes[-1] + 6] |= frames.ACK
        answers = _BatchReplies(first, first + len(sizes) - 1)
        try:
            if cut:
                mmsg.send(self.fileno(), data, cut)
            else:
                self.send(data)
            while not answers.add(self._receive()):
                pass
        except OSError as error:
            # Acknowledgements were lost (ENOBUFS) or nothing was sent. Requests without an answer count as
            # failed; the next reconciliation finds out whether they took effect.
            lost = _socket_error(error)
            self._drain(answers)
            unanswered = (index for index in range(len(sizes)) if index not in answers.replies)
            answers.errors = {index: answers.errors.get(index, lost) for index in unanswered}
        return answers

    def _drain(self, answers: _BatchReplies) -> None:
        """Read all queued messages.

        This is necessary after the receive buffer has overflowed, because the kernel then drops every new
        message until the queue is empty (net/netlink/af_netlink.c, NETLINK_S_CONGESTED).
        """
        while True:
            try:
                answers.add(self._receive(socket.MSG_DONTWAIT))
            except OSError as error:
                if error.errno not in (errno.ENOBUFS, errno.EMSGSIZE):
                    return

    def _allocate_sequence(self, count: int) -> int:
        if self._next_sequence + count >= 1 << 32:
            self._next_sequence = 1
        first = self._next_sequence
        self._next_sequence += count
        return first

    def send(self, data: bytes | bytearray) -> None:
        """Send packed requests as they are. Raises OSError.

        When this method returns, the kernel's answers are already in the socket's queue.
        """
        self._sock.sendto(data, (0, 0))

    def _receive(self, flags: int = 0) -> bytes | None:
        """Receive one datagram.

        If it is too large, it is lost: enlarge the receive buffer and return None.
        """
        size = self._sock.recv_into(self._buffer, 0, flags | socket.MSG_TRUNC)
        if size > len(self._buffer):
            self._buffer = bytearray(size * 2)
            return None
        return bytes(memoryview(self._buffer)[:size])


@contextmanager
def connect(what: str, protocol: int = NETLINK_ROUTE) -> Iterator[Netlink]:
    """Yield a temporary socket. Any OSError in the block is raised as a KernelError about ``what``."""
    with failures.as_kernel_error(what), closing(Netlink(protocol)) as link:
        yield link


def dump_or_empty(link: Netlink, message: bytes, absent: Container[int]) -> list[bytes]:
    """Like Netlink.dump, but return [] if the dump fails with an errno in ``absent``.

    ``absent`` lists the errnos that mean that the kernel has no such objects.
    """
    try:
        return link.dump(message)
    except KernelError as error:
        if error.errno in absent:
            return []
        raise


def first_of_dump(message: bytes) -> bytes:
    """Return the first buffer of a dump in the current namespace. Raises KernelError.

    This uses a temporary socket, because closing the socket is the only way to abort a dump.
    """
    try:
        with closing(Netlink()) as link:
            link.begin_dump(message)
            return parse_dump_buffer(next(mmsg.BatchReceiver(link.fileno(), 1).queued(), b"")).messages
    except OSError as error:
        raise _socket_error(error) from None


class DumpPiece(NamedTuple):
    """One received buffer of a dump. The end marker (NLMSG_DONE) is removed from its messages."""

    messages: bytes
    interrupted: bool
    last: bool


def parse_dump_buffer(chunk: bytes) -> DumpPiece:
    """Check a dump's buffer for an interruption and for the end marker. Raises KernelError on an error."""
    interrupted = False
    for kind, flags, start, end in frames.split_messages(
        chunk[: frames.uniform_message_length(chunk) or len(chunk)]
    ):
        interrupted |= bool(flags & frames.DUMP_INTR)
        if kind in (frames.NLMSG_DONE, frames.NLMSG_ERROR):
            if end - start >= 20 and _SIGNED.unpack_from(chunk, start + frames.HEADER_BYTES)[0] < 0:
                raise _parse_error(chunk, start, end, flags)
            return DumpPiece(chunk[:start], interrupted, last=True)
    return DumpPiece(chunk, interrupted, last=False)


def _assign_sequence_numbers(data: bytearray, sizes: Sequence[int], first: int) -> None:
    """Write consecutive sequence numbers into concatenated requests.

    If all requests have the same length, as in a bulk write of FDB entries, the numbers are written by slice
    assignment, which is 8 times as fast as a loop.
    """
    size = sizes[0]
    if sizes.count(size) == len(sizes):
        numbers = array("I", range(first, first + len(sizes))).tobytes()
        for byte in range(_SEQUENCE.size):
            data[_SEQUENCE_AT + byte :: size] = numbers[byte :: _SEQUENCE.size]
        return
    offset = 0
    for number, size in enumerate(sizes, first):
        _SEQUENCE.pack_into(data, offset + _SEQUENCE_AT, number)
        offset += size


def _batches(messages: Sequence[bytes]) -> Iterator[tuple[int, Sequence[bytes]]]:
    """Split requests into batches, and yield each batch with the index of its first request."""
    start = 0
    while start < len(messages):
        batch = messages[start : start + config.NETLINK_BATCH]
        while len(batch) > 1 and sum(map(len, batch)) > config.NETLINK_BATCH_BYTES:
            batch = batch[: len(batch) // 2]
        yield start, batch
        start += len(batch)


def _parse_error(chunk: bytes, start: int, end: int, flags: int) -> KernelError:
    """Build an error from the errno and message in an NLMSG_ERROR or a failed NLMSG_DONE."""
    code = -_SIGNED.unpack_from(chunk, start + frames.HEADER_BYTES)[0]
    words = os.strerror(code)
    if flags & frames.ACK_TLVS:
        where = start + frames.HEADER_BYTES + 4
        if struct.unpack_from("=H", chunk, start + 4)[0] == frames.NLMSG_ERROR:
            (original,) = _SEQUENCE.unpack_from(chunk, where)
            where += frames.HEADER_BYTES if flags & frames.CAPPED else (original + 3) & ~3
        words = (
            frames.parse_string(frames.parse_attributes(chunk, where, end).get(frames.NLMSGERR_ATTR_MSG))
            or words
        )
    return KernelError("the kernel refused", errno=code, words=words)


def _socket_error(error: OSError) -> KernelError:
    code = error.errno or errno.EIO
    return KernelError("talking to the kernel", errno=code, words=os.strerror(code))
