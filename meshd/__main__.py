"""The daemon's command line.

Exit codes: 0 after a requested stop, 1 on failure, 2 for an invalid configuration, and 10 if this host left
the cluster or was forgotten. After 10, systemd does not restart the daemon.
"""

import argparse
import gc
import os
import sys
from pathlib import Path
from typing import Any, NoReturn, TextIO

from meshd import __version__, config
from meshd.errors import ConfigError, Expelled, MeshdError, StateError
from meshd.system.process import imports
from meshd.system.storage import files
from meshd.text import escaped

DEFAULT_CONFIG = "/etc/meshd/meshd.toml"
EXIT_LEFT = 10  # RestartPreventExitStatus= in systemd/units/meshd.service
EXIT_READER_GONE = 141  # 128 + SIGPIPE, as in shells


class Parser(argparse.ArgumentParser):
    """An argument parser that reports errors in meshd's two-line format."""

    def error(self, message: str) -> NoReturn:
        """Print a usage error and exit."""
        sys.exit(_print_error(ConfigError(message, "meshd --help"), 2))

    def _print_message(self, message: str, _file: Any = None) -> None:  # used by --help and --version
        _write(message, sys.stdout)


def main(argv: list[str] | None = None) -> int:
    """Parse the command line, read the configuration, run the daemon."""
    parser = Parser(prog="meshd", description="container network daemon; manage it with meshctl")
    parser.add_argument("--config", default=DEFAULT_CONFIG, metavar="FILE", help=f"default: {DEFAULT_CONFIG}")
    parser.add_argument(
        "--check",
        action="store_true",
        help="check the configuration, the keyring and cluster.toml, then exit",
    )
    parser.add_argument(
        "--acceleration-loader",
        action="store_true",
        help="without systemd: run the root helper that loads the programs for acceleration",
    )
    parser.add_argument("--version", action="version", version=f"meshd {__version__}")
    # Internal option: runs the helper process that sends container names to the daemon
    # (docker/helper/namesender.py).
    parser.add_argument("--docker-names", action="store_true", help=argparse.SUPPRESS)
    # Internal option: updates Docker's networks to match meshd's (docker/helper/synccommand.py).
    parser.add_argument("--docker-sync", action="store_true", help=argparse.SUPPRESS)
    # Internal option: runs the Kubernetes watcher with the credentials in a folder (kubewatch/program.py).
    parser.add_argument("--kubernetes-watcher", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args(argv)
    # An empty path usually comes from an unset shell variable, and would mean the current directory.
    if not options.config:
        parser.error("argument --config: must not be empty")
    try:
        if options.kubernetes_watcher:  # its user cannot read the configuration
            from meshd.runtimes.kubewatch import program

            program.main(options.kubernetes_watcher)
        settings = config.parse(files.read_config_text(Path(options.config)), options.config)
        if options.check:
            _check_keyring_files(Path(settings.gossip.keyring))
            _write(f"{escaped(options.config)}: ok\n", sys.stdout)
            return 0
        if options.acceleration_loader:
            from meshd.features.acceleration import helper

            helper.main(settings, Path(options.config))
            return 0
        if options.docker_names:
            from meshd.runtimes.docker.helper import namesender  # avoids importing the whole daemon

            namesender.main(settings.docker.socket)
            return 0
        if options.docker_sync:
            from meshd.runtimes.docker.helper import synccommand

            synccommand.main(settings)
        # Pause garbage collection, which took a sixth of start-up although there is little garbage. The
        # daemon enables it again once it has loaded its state.
        gc.disable()
        with imports.sparingly():
            from meshd.system.process import fips

            # Before importing the daemon, which uses a hash that FIPS mode may forbid.
            fips.require_crypto_algorithms()
            from meshd import daemon  # imported late, because --check does not need them
            from meshd.system.process import codecopy

        codecopy.install()
        if daemon.main(settings, Path(options.config)):
            return EXIT_LEFT
    except ConfigError as error:
        return _print_error(error, 2)
    except Expelled as error:
        return _print_error(error, EXIT_LEFT)
    except StateError as error:
        return _print_error(error, 1, outcome="" if error.unchanged else "; nothing was started")
    except MeshdError as error:
        return _print_error(error, 1)
    return 0


def _check_keyring_files(keyring: Path) -> None:
    """Validate the keyring file and cluster.toml, if they exist. --check must also work before setup."""
    from meshd.core.wire.keys import parse_keyring
    from meshd.system.storage import founding

    if os.path.lexists(keyring):
        parse_keyring(files.read_config_text(keyring), str(keyring))
    founding.read_cluster_toml(keyring)


def _print_error(error: MeshdError, code: int, outcome: str = "") -> int:
    lines = [f"error: {error}{outcome}", *([f"hint: {error.hint}"] if error.hint else [])]
    # Escape control characters, because the error may quote any text from the operator's file.
    text = "".join(f"{escaped(line)}\n" for line in lines)
    _write(text, sys.stderr)
    return code


def _write(text: str, stream: TextIO | None) -> None:
    """Write to stdout or stderr, escaping characters that the stream's encoding lacks.

    If stdout cannot be written, the process exits. A failure on stderr is ignored, because the exit status
    still reports the error.
    """
    if stream is None:
        return
    try:
        stream.write(text.encode(stream.encoding, "backslashreplace").decode(stream.encoding))
        stream.flush()
    except OSError as error:
        # Redirect the stream to /dev/null. Otherwise Python flushes it again at exit, and fails again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
        if stream is sys.stdout:
            gone = isinstance(error, BrokenPipeError)
            what = f"standard output cannot be written: {error.strerror}"
            sys.exit(EXIT_READER_GONE if gone else _print_error(MeshdError(what), 1))


if __name__ == "__main__":
    sys.exit(main())
