"""The entry point of meshctl.

Imports take most of a short command's run time, and Ctrl-C must exit quietly during them too. So ``main``
installs a SIGINT handler before it imports the rest.
"""

import os
import signal
import sys

from meshctl.errors import EXIT_INTERRUPTED


def main() -> None:
    """Run meshctl on sys.argv and exit."""
    previous = signal.getsignal(signal.SIGINT)
    # If our parent process set SIGINT to be ignored, it stays ignored.
    if previous is signal.default_int_handler:
        signal.signal(signal.SIGINT, lambda *_: os._exit(EXIT_INTERRUPTED))
    # Keep http.client from importing ssl. It is not needed, and would take a tenth of a command's run time.
    sys.modules["ssl"] = None  # type: ignore[assignment]
    from meshctl.main import main as command

    signal.signal(signal.SIGINT, previous)
    command()


if __name__ == "__main__":
    main()
