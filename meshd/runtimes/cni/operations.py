"""Dispatches the requests that the CNI executable forwards to the operations of SPEC.md 1.1.0.

The operations are in add.py, delete.py and check.py. This module orders concurrent and queued requests, and
turns errors into CNI's codes.
"""

from pathlib import Path
from typing import Any

import msgspec
import structlog
import trio

from meshd.errors import BadRequest, Conflict, KernelError, MeshdError, NotFound, Unavailable
from meshd.runtimes.cni import config as parse
from meshd.runtimes.cni import records
from meshd.runtimes.cni.add import handle_add, handle_search_report
from meshd.runtimes.cni.check import handle_check, handle_status
from meshd.runtimes.cni.config import CniErrorCode, CniRefusal
from meshd.runtimes.cni.context import CniContext
from meshd.runtimes.cni.delete import handle_del, handle_gc
from meshd.runtimes.cni.owners import RuntimeEndpointKey, owner_of
from meshd.runtimes.cni.records import CniCall
from meshd.system.http.exchange import Request, Response, write_audit_entry

_log = structlog.get_logger("meshd.cni")


BINARY = "application/octet-stream"
START_S = 30.0  # how long ADD waits for the daemon to start; half of the CNI executable's timeout
CODES: tuple[tuple[type[MeshdError], CniErrorCode], ...] = (
    (BadRequest, CniErrorCode.INVALID),
    (NotFound, CniErrorCode.INVALID),
    (Conflict, CniErrorCode.CONFLICT),
    (Unavailable, CniErrorCode.AGAIN),
    (KernelError, CniErrorCode.KERNEL),
)


class CniRequestHandler:
    """Answers the CNI executable. ``run_dir`` holds the DELs that were queued while the daemon was down."""

    def __init__(self, ctx: CniContext, run_dir: Path, *, log: Any = None) -> None:
        self._ctx = ctx
        self.cluster = ctx.cluster
        self.run_dir = run_dir
        self._catching_up = trio.Lock()
        self._adding: dict[RuntimeEndpointKey, trio.CancelScope] = {}
        self.log = log if log is not None else _log

    async def handle(self, request: Request) -> Response:
        """Answer one request. Raises MeshdError if it is not in the executable's format."""
        if (request.method, request.path) != ("POST", "/cni"):
            raise NotFound("no such path: this socket is for the CNI executable", "see /opt/cni/bin/meshd")
        call = msgspec.structs.replace(records.parse_request(request.body), pid=request.peer.pid)
        await self.catch_up()
        started = trio.current_time()
        code, error, body = await self._run_request(call)
        environment = call.environment
        command = environment.get("CNI_COMMAND", "")[:8].lower()
        if error or command in ("add", "del", "gc"):
            container = environment.get("CNI_CONTAINERID", "")
            ifname = environment.get("CNI_IFNAME", "")
            subject = f"{container} {ifname}".strip()[:200]
            write_audit_entry(self.log, request.peer, f"cni-{command}", subject, started, code or "ok", error)
        return Response(body=body, content_type=BINARY)

    async def catch_up(self) -> None:
        """Process the requests queued while the daemon was down, oldest first.

        This runs before every new request, so that a delayed DEL cannot remove the endpoint of a later ADD.
        """
        if not self._catching_up.locked() and not records.has_queued_deletes(self.run_dir):
            return
        async with self._catching_up:
            for path, body in records.queued_del_requests(self.run_dir):
                try:
                    code, error, _ = await self._run_request(records.parse_request(body))
                except MeshdError as refusal:
                    code = cni_error_code(refusal)
                    error = refusal.what
                must_retry = code == CniErrorCode.AGAIN
                self.log.info(
                    "queued request done", file=path.name, result=code or "ok", error=error, seldom=must_retry
                )
                if must_retry:
                    return
                path.unlink(missing_ok=True)

    async def _run_request(self, call: CniCall) -> tuple[int, str, bytes]:
        """Run a request, and return its error code (0 for success), error message and response."""
        try:
            return 0, "", await self.answer(call)
        except MeshdError as refusal:
            code = cni_error_code(refusal)
            return code, refusal.what, records.encode_error_response(code, str(refusal), refusal.hint)
        except Exception as fault:
            self.log.error("cni request failed", exc_info=fault)
            body = records.encode_error_response(
                CniErrorCode.FAULT, "internal error: this is a bug in meshd", "see meshd's log"
            )
            return int(CniErrorCode.FAULT), repr(fault), body

    async def answer(self, call: CniCall) -> bytes:
        """Run the requested operation. Raises MeshdError."""
        command = call.environment.get("CNI_COMMAND", "")
        if command == "SEARCH":  # not CNI's: the executable sends this after an ADD
            return await handle_search_report(self._ctx, call, parse.read_config(call.config, command))
        if (operation := OPERATIONS.get(command)) is None:
            message = f"CNI_COMMAND: {command[:20]!r} is not one of {', '.join(OPERATIONS)}"
            raise CniRefusal(CniErrorCode.ENVIRONMENT, message)
        config = parse.read_config(call.config, command)
        if command == "ADD":
            await self._wait_for_start()
        if not self.cluster.ready and command in ("ADD", "CHECK"):
            raise CniRefusal(CniErrorCode.AGAIN, "meshd is starting", "try again in a second")
        if command not in ("ADD", "DEL"):
            return await operation(self._ctx, call, config)
        owner = owner_of(call, config)
        if command == "DEL" and owner in self._adding:
            # A DEL means that the runtime has abandoned its running ADD for this interface.
            self._adding[owner].cancel()
        async with self.cluster.locks.runtime_call_lock(str(owner)):
            if command == "DEL":
                return await operation(self._ctx, call, config)
            with trio.CancelScope() as self._adding[owner]:
                try:
                    return await self.cluster.peers.retry_if_behind(
                        lambda: operation(self._ctx, call, config)
                    )
                finally:
                    del self._adding[owner]
        message = "a DEL for the same interface arrived in the meantime; this attempt was rolled back"
        raise CniRefusal(CniErrorCode.AGAIN, message)

    async def _wait_for_start(self) -> None:
        """Wait up to START_S for the daemon to be ready, because podman does not retry a failed ADD."""
        with trio.move_on_after(START_S):
            while not self.cluster.ready:  # noqa: ASYNC110 - only during start-up
                await trio.sleep(0.05)


def cni_error_code(error: MeshdError) -> int:
    """Return CNI's code for an error."""
    if isinstance(error, CniRefusal):
        return int(error.number)
    for error_type, code in CODES:
        if isinstance(error, error_type):
            return int(code)
    return int(CniErrorCode.FAULT)


OPERATIONS = {
    "ADD": handle_add,
    "DEL": handle_del,
    "CHECK": handle_check,
    "GC": handle_gc,
    "STATUS": handle_status,
}
