"""The errors that a command can raise, and their exit statuses. report.py prints them."""

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_UNREACHABLE = 3
EXIT_INTERRUPTED = 130  # 128 + SIGINT, as in shells


class CommandError(Exception):
    """Base class of all expected failures.

    ``what`` says what is wrong, in one lower-case line without a full stop. If the error is ``unchanged``,
    ``str(error)`` adds "nothing was changed". ``hint`` says what to do next, and may be empty. ``choices``
    are the valid names that the daemon has offered in place of an unknown one.
    """

    exit_status = EXIT_FAILED

    def __init__(
        self, what: str, hint: str = "", choices: tuple[str, ...] = (), *, unchanged: bool = False
    ) -> None:
        super().__init__(what)
        self.what = what
        self.hint = hint
        self.choices = choices
        self.unchanged = unchanged

    def __str__(self) -> str:
        return f"{self.what}; nothing was changed" if self.unchanged else self.what


class Failed(CommandError):
    """An operation failed, or was refused by the daemon, the kernel or the file system."""


class InvalidRequest(Failed):
    """The daemon does not accept the form of the request (status 400)."""


class NotFound(Failed):
    """The requested object does not exist."""


class NotReady(Failed):
    """The daemon cannot serve the request now, for example because it is starting (status 503)."""


class Unconfirmed(Failed):
    """The change is stored, but a host that must enforce it has not confirmed it (status 504)."""


class SubnetOverlap(Failed):
    """A subnet overlaps a route of ``host``, or another network if ``host`` is empty."""

    def __init__(self, what: str, hint: str, host: str) -> None:
        super().__init__(what, hint)
        self.host = host


class WrongUsage(CommandError):
    """The command line is invalid, so nothing was attempted."""

    exit_status = EXIT_USAGE


class Unreachable(CommandError):
    """The daemon does not answer on its socket."""

    exit_status = EXIT_UNREACHABLE


def os_error_text(error: OSError) -> str:
    """Return the system's message for ``error``, starting in lower case like our own messages."""
    words = error.strerror or str(error) or type(error).__name__
    return words if words[1:2].isupper() else words[:1].lower() + words[1:]
