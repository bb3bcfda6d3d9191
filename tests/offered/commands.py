"""What meshctl and meshd take on the command line, as lines of text."""

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator

import click

from meshctl import main
from meshctl.errors import CommandError
from tests.offered import lists

EXAMPLES: dict[str, tuple[str, ...]] = {
    "address[:port]": "192.0.2.1", "address:port": ("127.0.0.1:8080", "[::1]:0"),
    "address|interface": ("192.0.2.1",), "cidr": ("10.1.0.0/20", "fd00::/64"), "directory": ("/",), "duration": ("60s", "5m"),
    "file": ("a.tgz",), "filename": ("-",), "url": ("https://192.0.2.1:6443",),
    "ifname": ("eth1",), "integer": ("1",), "ip": ("10.1.0.5", "fd00::5"), "key=value": ("a=b", "a"),
    "host[:port]": ("vpn.example.org", "192.0.2.1:443", "[2001:db8::1]:443"), "key": ("B" * 42 + "A=",),
    "mac": ("02:00:00:00:00:01",), "name": ("web",), "path": ("/",), "lines": ("10", "all"), "time": ("10m", "2026-01-31T12:00"),
    "publish": ("8080:80", "192.0.2.1:8080-8089:80-89/udp", "[2001:db8::1]:53:53/sctp"), "text": ("a",),
}  # fmt: skip
"""What is said for a parameter, by the name of its type."""


def commands() -> Iterator[str]:
    """Write a command line for each thing that meshctl takes: every command with what it needs, then each option and choice
    besides. What the list has and is still understood counts too: an option may take more than it did."""
    yield from filter(understood, lists.read("commands"))
    for words, command in _leaves("meshctl", main.cli):
        needed = {param: _spellings(param)[0] for param in command.params if param.required}
        yield " ".join([words, *needed.values()])
        for param in command.params:
            for said in _spellings(param):
                yield " ".join([words, *(needed | {param: said}).values()])


def understood(line: str) -> bool:
    """Say whether meshctl takes a command line, as far as that shows without running it."""
    _, *args = shlex.split(line)
    command: click.Command = main.cli
    ctx = click.Context(
        command, info_name="meshctl", **command.context_settings
    )  # click caches the help flags
    try:
        while isinstance(command, click.Group):
            if command.invoke_without_command and (not args or args[0].startswith("-")):
                break
            name, *args = args
            if (found := command.get_command(ctx, name)) is None:
                return False
            command = found
            ctx = click.Context(command, parent=ctx, info_name=name)
        command.make_context(ctx.info_name, args, parent=ctx.parent)
    except (click.ClickException, CommandError):
        return False
    return True


def _spellings(param: click.Parameter) -> list[str]:
    """Return the ways to give a parameter."""
    if isinstance(param.type, click.Choice):
        examples = [*param.type.choices]
    elif isinstance(param.type, click.IntRange):
        examples = [str(end) for end in (param.type.min, param.type.max) if end is not None]
    elif isinstance(param, click.Option) and param.is_flag:
        return [*param.opts, *param.secondary_opts]
    elif param.type.name not in EXAMPLES:
        raise LookupError(f"EXAMPLES in tests/offered/commands.py has none of type {param.type.name!r}")
    else:
        examples = [*EXAMPLES[param.type.name]]
    if isinstance(param, click.Argument):
        return examples
    if param.name == "output":  # every command has it
        return ["-o json"]
    return [f"{name} {example}" for name in param.opts for example in examples]


def _leaves(words: str, group: click.Group) -> Iterator[tuple[str, click.Command]]:
    """Return all commands with the words that lead to them."""
    ctx = click.Context(group)
    for name in group.list_commands(ctx):
        command = group.get_command(ctx, name)
        if isinstance(command, click.Group):
            yield from _leaves(f"{words} {name}", command)
        if command is not None and getattr(command, "invoke_without_command", True):
            yield f"{words} {name}", command


def usage() -> Iterator[str]:
    """Tell of what commands do where an option is not given, which may be given again, and exit statuses."""
    for words, command in [("meshctl", main.cli), *_leaves("meshctl", main.cli)]:
        ctx = click.Context(command)
        for param in command.params:
            if not isinstance(param, click.Option):
                continue
            name = f"{words} {param.opts[-1]}"
            _, text = param.get_help_record(ctx) or ("", "")
            yield from (f"{name}: {default} by default" for default in DEFAULT.findall(text))
            if param.multiple:
                yield f"{name}: any number"
            if param.envvar:
                yield f"{name}: also by ${param.envvar}"
    for line in RUN:
        program, *args = line.split()
        done = subprocess.run(
            [sys.executable, "-m", program, *args], capture_output=True, text=True, check=False
        )
        yield f"{line}: exit status {done.returncode}"
        if args == ["--help"]:
            yield from (f"{program} {option}" for option in re.findall(r"(?m)^  (--\w+)", done.stdout))


DEFAULT = re.compile(r"default: (\S+?)[;\]]")
"""In an option's help: a value, and not a sentence about it."""

RUN = (
    "meshctl completion bash",
    "meshctl lab exec --dir /nowhere host1 true",
    "meshctl members --nothing",
    "meshctl --socket /nowhere members",
    "meshd --help",
    "meshd --config /dev/null --check",
    "meshd --config /nowhere --check",
)
"""Command lines that show what exit statuses mean."""
