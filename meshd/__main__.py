"""meshd: the daemon's command line. Exit codes: 0 stopped as asked, 1 failed, 2 the configuration is wrong, 10 this
host left the cluster, or was forgotten (systemd does not start it again then)."""

import argparse
import gc
import os
import sys
from pathlib import Path
from typing import Any, NoReturn, TextIO

from meshd import __version__, config, fips
from meshd.errors import ConfigError, Expelled, MeshdError
from meshd.storage import files
from meshd.text import escaped

DEFAULT_CONFIG = "/etc/meshd/meshd.toml"
EXIT_LEFT = 10  # RestartPreventExitStatus= in systemd/meshd.service
EXIT_READER_GONE = 141  # 128 + SIGPIPE, as shells have it


class Parser(argparse.ArgumentParser):
    """argparse, whose complaints are two lines like all of ours."""

    def error(self, message: str) -> NoReturn:
        """Say what is wrong with the command line and end."""
        sys.exit(_say(ConfigError(message, "meshd --help"), 2))

    def _print_message(self, message: str, _file: Any = None) -> None:  # of --help and --version
        _write(message, sys.stdout)


def main(argv: list[str] | None = None) -> int:
    """Parse the command line, read the configuration, run the daemon."""
    parser = Parser(prog="meshd", description="container network daemon; see meshctl for the rest")
    parser.add_argument("--config", default=DEFAULT_CONFIG, metavar="FILE", help=f"default: {DEFAULT_CONFIG}")
    parser.add_argument(
        "--check",
        action="store_true",
        help="check the configuration, the keyring and cluster.toml, then exit",
    )
    parser.add_argument("--version", action="version", version=f"meshd {__version__}")
    parser.add_argument("--docker-names", action="store_true", help=argparse.SUPPRESS)  # docker/namesender.py
    options = parser.parse_args(argv)
    if not options.config:  # mostly an empty variable in a script; as a path it would be the current folder
        parser.error("argument --config: must not be empty")
    try:
        settings = config.parse(files.read_operators(Path(options.config)), options.config)
        if options.check:
            _check_keys(Path(settings.gossip.keyring))
            _write(f"{escaped(options.config)}: ok\n", sys.stdout)
            return 0
        if options.docker_names:
            from meshd.docker import namesender  # without all that the daemon needs

            namesender.main(settings.docker.socket)
            return 0
        gc.disable()  # an import makes hardly any garbage, and looking for it took a sixth of the start
        fips.check()  # before the import, which already computes hashes
        from meshd import daemon  # a check of the configuration needs none of it

        gc.enable()
        if daemon.main(settings, Path(options.config)):
            return EXIT_LEFT
    except ConfigError as error:
        return _say(error, 2)
    except Expelled as error:
        return _say(error, EXIT_LEFT)
    except MeshdError as error:
        return _say(error, 1)
    return 0


def _check_keys(keyring: Path) -> None:
    """Read the keyring and cluster.toml, if they exist: a configuration may be checked before they are written."""
    from meshd.storage import founding
    from meshd.wire.keys import parse_keyring

    if os.path.lexists(keyring):
        parse_keyring(files.read_operators(keyring), str(keyring))
    founding.read(keyring)


def _say(error: MeshdError, code: int) -> int:
    lines = [f"error: {error.what}", *([f"hint: {error.hint}"] if error.hint else [])]
    text = "".join(f"{escaped(line)}\n" for line in lines)  # the operator's file may hold anything
    _write(text, sys.stderr)
    return code


def _write(text: str, stream: TextIO | None) -> None:
    """Write to a stream that its reader may have closed: then this process ends, but for a lost error, whose status
    says enough. What the character set of the stream lacks goes as its escape."""
    if stream is None:
        return
    try:
        stream.write(text.encode(stream.encoding, "backslashreplace").decode(stream.encoding))
        stream.flush()
    except OSError as error:
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())  # or Python tries once more at its end
        if stream is sys.stdout:
            gone = isinstance(error, BrokenPipeError)
            what = f"standard output cannot be written: {error.strerror}"
            sys.exit(EXIT_READER_GONE if gone else _say(MeshdError(what), 1))


if __name__ == "__main__":
    sys.exit(main())
