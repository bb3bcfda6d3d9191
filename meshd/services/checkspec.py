"""Parses a service's health check, which is written "tcp[:PORT]" or "http[:PORT][:/PATH]". No I/O."""

import re
from typing import NamedTuple

from meshd.errors import BadRequest

CHECK_MAX_CHARS = 255  # the length limit of the record's field (model.Short)
_FORM = re.compile(r"(tcp|http)(?::([0-9]{1,5}))?(?::(/[!-~]*))?")


class Check(NamedTuple):
    """A health check."""

    port: int  # the backend's TCP port; 0 means the port that the service's first TCP port forwards to
    path: str  # the path of an HTTP GET; "" if the check only opens a TCP connection

    def __str__(self) -> str:
        parts = ("http" if self.path else "tcp", self.port, self.path)
        return ":".join(str(part) for part in parts if part)


def parse(text: str) -> Check:
    """Parse a health check. Raises BadRequest."""
    found = _FORM.fullmatch(text) if len(text) < CHECK_MAX_CHARS else None
    if found is None or (found[1] == "tcp" and found[3]) or (found[2] and not 1 <= int(found[2]) <= 65535):
        raise BadRequest(
            f"check {text[:80]!r} is not valid",
            "use tcp, tcp:PORT, http:/PATH or http:PORT:/PATH, for example http:/ready",
        )
    return Check(int(found[2] or 0), found[3] or ("/" if found[1] == "http" else ""))
