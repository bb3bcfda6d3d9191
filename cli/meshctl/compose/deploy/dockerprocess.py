"""Runs a docker command whose input or output is a stream."""

import contextlib
import subprocess
from io import BufferedReader, BufferedWriter
from typing import Self, cast


class DockerProcess:
    """A running docker command. As a context manager, it kills the command at the end of the block."""

    def __init__(self, *args: str, errors: bool = False) -> None:
        """Start the command. With ``errors``, its ``output`` includes the standard error output."""
        command = ["docker", *args]
        stderr = subprocess.STDOUT if errors else None
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr
        )
        self.input = cast("BufferedWriter", self._process.stdin)
        self.output = cast("BufferedReader", self._process.stdout)

    def read_rest(self) -> bytes:
        """End the command's input, and return its remaining output."""
        with contextlib.suppress(BrokenPipeError):
            self.input.close()
        return self.output.read()

    def finish(self) -> int:
        """End the command's input, and return its exit status."""
        with contextlib.suppress(BrokenPipeError):
            self.input.close()
        with self.output:
            return self._process.wait()

    def __enter__(self) -> Self:
        """Return the command."""
        return self

    def __exit__(self, *_: object) -> None:
        """Kill the command if it still runs."""
        if self._process.returncode is None:
            self._process.kill()
            self.finish()
