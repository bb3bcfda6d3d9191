"""Run a command on another platform, as root: ``python -m tests.platforms PLATFORM COMMAND...``

    python -m tests.platforms debian12 .ci/run
    python -m tests.platforms debian13 pytest -q tests/kernel
    python -m tests.platforms 6.1 python -m meshctl.lab.demo
    python -m tests.platforms 6.12 sh -c 'uname -r; ip link add bond0 type bond'

The exit status is the command's. On debian12 it runs in a clone of the last commit, with nothing set up.
Elsewhere it runs in a snapshot of the checkout, with .venv/bin on its PATH, and MESHD_* variables are passed on.
MESHD_BOOT_ARGS is added to a guest's kernel command line.
MESHD_GUEST_NICS=virtio_net,e1000 gives a guest two connected NICs of each kind."""

import os
import signal
import sys
import tempfile
from pathlib import Path

from tests.platforms import debian12, debian13, guest
from tests.platforms.common import BuildError

EXIT_NOT_RUN = 125
ROOT_FOLDERS = {each.NAME: each for each in (debian12, debian13)}


def main(arguments: list[str]) -> int:
    platforms = (*ROOT_FOLDERS, *guest.KERNELS)
    if len(arguments) < 2 or arguments[0] not in platforms or os.geteuid() != 0:
        print(f"{__doc__}\nPlatforms: {', '.join(platforms)}", file=sys.stderr)
        return 2
    name, *command = arguments
    os.umask(0o022)
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as after Ctrl-C
    try:
        with tempfile.TemporaryDirectory(prefix=f"meshd-{name}-") as scratch:
            if name in ROOT_FOLDERS:
                return ROOT_FOLDERS[name].run(command, Path(scratch))
            return guest.run(name, command, Path(scratch))
    except BuildError as error:
        print(f"error: {name}: {error}", file=sys.stderr)
        return EXIT_NOT_RUN
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
