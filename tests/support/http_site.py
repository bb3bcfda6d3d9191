"""An HTTP server with test routes, and a parser for its responses."""

import itertools
import json
from contextlib import asynccontextmanager

import trio

from meshd.errors import NotFound
from meshd.system.http.credentials import read_peer_credentials
from meshd.system.http.exchange import NDJSON, Request, Response
from meshd.system.http.listen import close_and_unlink, listen
from meshd.system.http.server import Server


class Log:
    def __init__(self):
        self.lines = []

    def info(self, event, **fields):
        self.lines.append((event, fields))

    warning = error = info


class Chunks:
    """A response's stream: yields ``chunks``, then waits. ``closed`` is called when the server closes it."""

    def __init__(self, chunks, closed):
        self._chunks, self._closed = iter(chunks), closed

    async def __anext__(self):
        await trio.lowlevel.checkpoint()
        return next(self._chunks, None) or await trio.sleep_forever()

    async def aclose(self):
        self._closed()


class Site:
    """A server, what it was asked, and ways to ask it."""

    def __init__(self, path, server, log):
        self.path = path
        self.server = server
        self.log = log
        self.ended = 0

    async def connect(self):
        return await trio.open_unix_socket(self.path)

    async def say(self, data: bytes) -> bytes:
        """Send bytes and read until the server closes, or all is answered that was asked with close."""
        async with await self.connect() as client:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send, client, data)
                answer = b""
                while chunk := await client.receive_some(65536):
                    answer += chunk
                nursery.cancel_scope.cancel()
            return answer

    async def _send(self, client, data):
        try:
            await client.send_all(data)
        except trio.BrokenResourceError:
            return


@asynccontextmanager
async def serving(tmp_path, handle=None, *, admits=lambda peer: True, peer_of=read_peer_credentials, **more):
    log = Log()
    path = str(tmp_path / "api.sock")
    site = None

    async def echo(request: Request) -> Response:
        if request.path == "/missing":
            raise NotFound("no such thing", "look elsewhere")
        if request.path == "/bug":
            raise ZeroDivisionError
        if request.path == "/endless":
            return Response(stream=Chunks([b'{"kind":"hello"}\n'], ended), content_type=NDJSON)
        if request.path == "/flood":
            return Response(stream=Chunks(itertools.repeat(b"x" * 65536), ended), content_type=NDJSON)
        if request.path == "/sleep":
            await trio.sleep(0.5)
        body = {
            "method": request.method,
            "path": request.path,
            "query": request.query,
            "body": request.body.decode(),
        }
        return Response(body=json.dumps(body).encode())

    def ended():
        site.ended += 1

    server = Server(handle or echo, admits, peer_of=peer_of, log=log, **more)
    site = Site(path, server, log)
    sock = listen(path, 0o600)
    try:
        async with trio.open_nursery() as nursery:
            await nursery.start(server.serve, [sock])
            yield site
            server.stop()
    finally:
        close_and_unlink(path, sock)


def parse(answer: bytes) -> list[tuple[int, dict[str, str], bytes]]:
    """Split a byte string of answers with Content-Length into (status, headers, body): an independent parser."""
    answers = []
    while answer:
        head, _, rest = answer.partition(b"\r\n\r\n")
        lines = head.decode().split("\r\n")
        headers = {k.lower(): v.strip() for k, _, v in (line.partition(":") for line in lines[1:])}
        length = int(headers.get("content-length", "0"))
        answers.append((int(lines[0].split()[1]), headers, rest[:length]))
        answer = rest[length:]
    return answers


GET = b"GET /%s HTTP/1.1\r\nHost: meshd\r\n\r\n"
LAST = b"GET /%s HTTP/1.1\r\nHost: meshd\r\nConnection: close\r\n\r\n"

HEAD = b"POST /x HTTP/1.1\r\nHost: m\r\n"
