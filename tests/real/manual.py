"""Types the commands of a manual page as printed. Each must succeed, or print what the page shows below it, apart from
addresses, ids and times."""

import re
import shlex
import subprocess
import textwrap
import time
from collections.abc import Callable

STEP = re.compile(r"(?m)^    (host\d)# (.*)\n((?:    (?!host\d# ).*\n)*)")
FILE = re.compile(r"Save ([^`]*)`(/\S+)`(?:.+\n)+\n((?:    .*\n|\n(?=    ))+)")
VARYING = re.compile(r"\b(10(\.\d+){3}(/\d+)?|[0-9a-f]{8,}|[\d.]+ ?m?s|0\.\d+\.\d+|\d+\.\d+)\b")
HOSTS = ("host1", "host2", "host3")
SETTLE_S = 90

Shell = Callable[[str, str], subprocess.CompletedProcess[str]]
"""Types a line on the named host. The result's ``stdout`` includes the error output."""


def sections(text: str) -> dict[str, str]:
    """Return the text below each second-level heading, by heading."""
    _, *parts = re.split(r"(?m)^## (.*)\n", text)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def steps(text: str) -> list[tuple[str, str, str]]:
    """Return the host, the command line and the output shown for each step of the text, in order.

    A block after "Save ... `PATH`" is written to the hosts that this phrase names, or else to all."""
    found = [(match.start(), match.groups()) for match in STEP.finditer(text)]
    for match in FILE.finditer(text):
        phrase, path, block = match.groups()
        line = f"mkdir -p $(dirname {path}) && printf %s {shlex.quote(textwrap.dedent(block))} >{path}"
        found += [(match.start(), (host, line, "")) for host in re.findall(r"host\d", phrase) or HOSTS]
    return [step for _, step in sorted(found)]


def follow(text: str, shell: Shell) -> None:
    """Type each command of the text. TOKEN stands for the last join token that a command printed."""
    token = "TOKEN"
    for host, line, shown in steps(text):
        deadline = time.monotonic() + SETTLE_S
        done = shell(host, line.replace("TOKEN", token))
        while shown and _comparable(done.stdout) != _comparable(shown) and time.monotonic() < deadline:
            time.sleep(1)  # a reader types more slowly than containers start
            done = shell(host, line)
        if shown:
            assert _comparable(done.stdout) == _comparable(shown), f"{host}# {line}\n{done.stdout}"
        else:
            assert done.returncode == 0, f"{host}# {line}\n{done.stdout}"
        token = next(iter(re.findall(r"meshd1\.\S+", done.stdout)), token)


def _comparable(output: str) -> list[str]:
    """Return the lines in any order, without what differs from run to run."""
    output = re.sub(r"\bshop-(\w+)-1\b", r"shop_\1_1", output)  # Compose 1 uses underscores
    return sorted(" ".join(VARYING.sub("X", line).split()) for line in output.strip().splitlines())
