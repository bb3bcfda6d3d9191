"""Maps errors to API responses: an HTTP status and ``{"error","hint","code"}``."""

import msgspec

from meshd.errors import MeshdError, SubnetOverlap
from meshd.system.http.exchange import Response

STATUS: dict[str, int] = {
    "bad-request": 400,
    "forbidden": 403,
    "not-found": 404,
    "method": 405,
    "timeout": 408,
    "conflict": 409,
    "extra-objects": 409,
    "old-version": 409,
    "test-failed": 409,
    "unenforceable": 409,
    "too-large": 413,
    "failed": 500,
    "kernel": 500,
    "unavailable": 503,
    "busy": 503,
    "unconfirmed": 504,
}
"""The HTTP status for each error ``code``. Other codes give 500."""


class TooLarge(MeshdError):
    """The request is larger than config.API_BODY_MAX_BYTES. Nothing was changed."""

    code = "too-large"


class TimedOut(MeshdError):
    """The client did not send its request in time. Nothing was changed."""

    code = "timeout"


class WrongMethod(MeshdError):
    """The path exists, but only with the methods in ``allowed``. Nothing was changed."""

    code = "method"

    def __init__(self, what: str, allowed: tuple[str, ...]) -> None:
        super().__init__(what, f"allowed: {', '.join(allowed)}")
        self.allowed = allowed


class ErrorBody(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of every error response.

    ``lines`` holds commands or file contents that the hint refers to. ``choices`` holds the valid names that
    the hint offers in place of an unknown one. ``reason`` narrows ``code`` down: it is "subnet-overlap" if a
    subnet is taken, and ``host`` then names the host whose route has that subnet, if any. ``partial`` is
    true if the request may have made changes although it failed, and ``unchanged`` if meshd confirms that it
    has made none.
    """

    error: str
    hint: str
    code: str
    lines: list[str] = []
    choices: list[str] = []
    reason: str = ""
    host: str = ""
    partial: bool = False
    unchanged: bool = False


def error_response(error: MeshdError) -> Response:
    """Build an error response. Each message is collapsed to one line, even if it quotes a kernel or peer."""
    what, hint, *lines = (" ".join(text.split()) for text in (error.what, error.hint, *error.lines))
    headers = (("Allow", ", ".join(error.allowed)),) if isinstance(error, WrongMethod) else ()
    body = ErrorBody(
        what, hint, error.code, lines, [*error.choices], partial=error.partial, unchanged=error.unchanged
    )
    if isinstance(error, SubnetOverlap):
        body = msgspec.structs.replace(body, reason="subnet-overlap", host=error.host)
    return Response(STATUS.get(error.code, 500), msgspec.json.encode(body) + b"\n", headers=headers)
