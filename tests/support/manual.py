"""Reads the examples of the manual, and types their commands as printed.

A long test should read its examples at module level. CI collects all tests, and so notices a missing example.
"""

import re
import shlex
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from markdown_it import MarkdownIt

ROOT = Path(__file__).parents[2]
PROMPT = re.compile(r"(?m)^(\w+)[#$] (.*)\n")
COMMENT = re.compile(r" {2,}#.*")
SAVE = re.compile(r"Save ([^`]*)`(/\S+)`")
VARYING = re.compile(r"\b(10(\.\d+){3}(/\d+)?|[0-9a-f]{8,}|[\d.]+ ?m?s|0\.\d+\.\d+|\d+\.\d+)\b")
HOSTS = ("host1", "host2", "host3")
SETTLE_S = 90

Shell = Callable[[str, str], subprocess.CompletedProcess[str]]
"""Types a line on the named host. The result's ``stdout`` includes the error output."""


class Block(NamedTuple):
    language: str  # empty if the block is indented, or if its fence has no label
    code: str
    introduction: str  # the paragraph directly above the block


class Step(NamedTuple):
    host: str
    line: str
    shown: str  # the output that the page shows below the command


def page(path: str) -> str:
    """Return the text of a page, given its path in the repository."""
    return (ROOT / path).read_text()


def sections(text: str) -> dict[str, str]:
    """Return the text below each second-level heading, by heading."""
    _, *parts = re.split(r"(?m)^## (.*)\n", text)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def blocks(text: str) -> list[Block]:
    """Return the code blocks of a Markdown text, including those in lists."""
    found, paragraph = [], ""
    for token in MarkdownIt().disable("inline").parse(text):
        if token.type == "inline":
            paragraph = token.content
        elif token.type in ("fence", "code_block"):
            found.append(Block(token.info, token.content, paragraph))
            paragraph = ""
    return found


def examples(text: str) -> list[str]:
    """Return the content of each code block."""
    return [block.code for block in blocks(text)]


def example(text: str, part: str) -> str:
    """Return the only code block that contains ``part``."""
    found = [code for code in examples(text) if part in code]
    assert len(found) == 1, f"{len(found)} examples contain {part!r}"
    return found[0]


def lines(text: str, pattern: str = "") -> list[str]:
    """Return the lines of code whose start matches ``pattern``, without comments. There must be at least one."""
    code = COMMENT.sub("", "".join(examples(text)))
    found = [line for line in code.splitlines() if re.match(pattern, line)]
    assert found, f"no example has a line that matches {pattern!r}"
    return found


def steps(text: str) -> list[Step]:
    """Return the commands that follow a prompt such as ``host1#``, in order. There must be at least one.

    A block after "Save ... `PATH`" is written to the hosts that this phrase names, or else to all."""
    found = []
    for block in blocks(text):
        if save := SAVE.search(block.introduction):
            phrase, path = save.groups()
            line = f"mkdir -p $(dirname {path}) && printf %s {shlex.quote(block.code)} >{path}"
            found += [Step(host, line, "") for host in re.findall(r"host\d", phrase) or HOSTS]
        _, *parts = PROMPT.split(block.code)
        for host, line, shown in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
            found.append(Step(host, COMMENT.sub("", line), shown))
    assert found, "the text has no command to type"
    return found


def follow(text: str, shell: Shell) -> None:
    """Type each command of the text. It must succeed, or print the output shown, apart from addresses, ids and times.

    TOKEN stands for the last join token that a command printed."""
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
    return sorted(" ".join(VARYING.sub("X", line).split()) for line in output.strip().splitlines())
