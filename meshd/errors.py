"""meshd's exception classes, organised by who is at fault.

An error's ``what`` states the problem, and its ``hint`` says what to do next. Print ``str(error)``, which
adds "nothing was changed" if the error is ``unchanged``. Quote ``what`` in an error with another outcome.
http/errors.py maps its ``code`` to an HTTP status.
"""

from collections.abc import Iterable, Sequence


class MeshdError(Exception):
    """Base class of all errors that meshd raises deliberately."""

    # A stable, kebab-case identifier for programs.
    code = "failed"
    partial = False  # set if the request may have made some of its changes before it failed

    def __init__(
        self,
        what: str,
        hint: str = "",
        *,
        unchanged: bool = False,
        code: str | None = None,
        lines: Sequence[str] = (),
        choices: Sequence[str] = (),
    ) -> None:
        super().__init__(what)
        self.what = what  # a one-line description, without a trailing full stop
        self.hint = hint
        self.unchanged = unchanged  # tell the user that the failed request has changed nothing
        self.lines = lines  # commands or configuration lines that are printed after the hint
        self.choices = choices  # the valid names that the hint offers in place of an unknown one
        if code is not None:
            self.code = code

    def __str__(self) -> str:
        return f"{self.what}; nothing was changed" if self.unchanged else self.what


class BadRequest(MeshdError):
    """The caller asked for something impossible or malformed. Nothing was changed."""

    code = "bad-request"


class NotFound(MeshdError):
    """The caller named something that does not exist. Nothing was changed."""

    code = "not-found"


class Conflict(MeshdError):
    """The request conflicts with existing state. Nothing was changed."""

    code = "conflict"


class SubnetOverlap(Conflict):
    """A subnet overlaps another network, or a route of the host named ``host``. Nothing was changed."""

    def __init__(self, what: str, hint: str, host: str) -> None:
        super().__init__(what, hint)
        self.host = host


class InUse(Conflict):
    """Endpoints already use the requested resource; ``holders`` has their ids. Nothing was changed."""

    def __init__(self, what: str, hint: str, holders: Iterable[bytes], *, unchanged: bool = False) -> None:
        super().__init__(what, hint, unchanged=unchanged)
        self.holders = tuple(holders)


class AddressInUse(InUse):
    """Endpoints already have the requested IP address. Nothing was changed."""

    def __init__(self, what: str, holders: Iterable[bytes]) -> None:
        hint = (
            "choose another address; to keep automatic addresses apart from fixed ones, "
            "create the network with an --ip-range that leaves out the fixed ones"
        )
        super().__init__(what, hint, holders)


class Unavailable(MeshdError):
    """The request is valid but cannot be met now (space, peers, disk). Nothing was changed; retry later."""

    code = "unavailable"


class OldVersion(Unavailable):
    """The request must wait until all members are upgraded. Nothing was changed."""

    code = "old-version"


class Unconfirmed(MeshdError):
    """A change that takes access away is stored, but a host that must enforce it has not confirmed it."""

    code = "unconfirmed"
    partial = True


class Forbidden(MeshdError):
    """The caller may not do this. Nothing was changed."""

    code = "forbidden"


class ConfigError(MeshdError):
    """A configuration file is invalid. The daemon exits with code 2."""

    code = "config"


class Expelled(MeshdError):
    """The cluster has forgotten this host. Nothing was started."""

    code = "forgotten"


class PeerError(MeshdError):
    """A peer sent an invalid message. It is dropped and counted."""

    code = "peer"


class StateError(MeshdError):
    """A state file is unreadable or corrupt. It is kept for inspection, never overwritten."""

    code = "state"


class KernelError(MeshdError):
    """The kernel rejected a request."""

    code = "kernel"

    def __init__(
        self,
        what: str,
        hint: str = "",
        *,
        unchanged: bool = False,
        errno: int = 0,
        words: str = "",
        remedy: str = "",
    ) -> None:
        # The error's description, without the command that fixes it.
        self.problem = f"{what}: {words}" if words else what
        super().__init__(
            f"{self.problem}; run: {remedy}" if remedy else self.problem, hint, unchanged=unchanged
        )
        self.errno = errno  # a positive number, although netlink reports it as negative
        self.words = words  # the kernel's own error message (netlink extack), or strerror
        self.remedy = remedy  # the command that fixes the cause, or ""
