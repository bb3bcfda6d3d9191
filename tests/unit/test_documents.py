"""The programs accept the manual's command lines, settings and options. `make docs` checks its links."""

import re
import shlex
from pathlib import Path

import msgspec
import pytest

from meshd.config import Settings
from tests.offered import lists
from tests.offered.commands import understood
from tests.support import manual

ROOT = Path(__file__).parents[2]
MANUAL = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted(ROOT.glob("docs/**/*.md"))]
PLACEHOLDERS = {
    "ADDRESS": "10.1.0.7",
    "CIDR": "10.1.0.0/24",
    "DIR": "/",
    "FILE": "-",
    "KEY": "B" * 42 + "A=",
    "PID": "1",
    "PORT": "80",
    "$LXC_PID": "1",
    "meshd-secret.json": "-",
}
"""What stands for a value that a command checks; other words in capitals are names to it."""

pages = pytest.mark.parametrize("page", MANUAL, ids=lambda page: page.name)


def shown(page: Path) -> list[str]:
    """Return the command lines of meshctl that a page has in its examples and between backquotes."""
    text = page.read_text()
    blocks = "".join(manual.examples(text)).splitlines()
    quoted = re.findall(r"`([^`\n]+)`", text)
    lines = [
        re.sub(r" {2,}#.*| \.\.\.| &$| > ?\S+| \| (kubectl|grep) .*| \|\| true|; then$", "", each)
        for each in (*blocks, *quoted)
    ]
    lines = [part.replace("meshctl -o json ", "meshctl ") for each in lines for part in each.split(" && ")]
    return [found[0] for each in lines if (found := re.search(r"\bmeshctl [a-z].*", each))]


@pytest.mark.parametrize(
    "page", [page for page in MANUAL if page.name != "commands.md"], ids=lambda page: page.name
)
def test_every_command_line_is_understood(page: Path) -> None:
    known = lists.read("commands")
    for line in shown(page):
        words = [PLACEHOLDERS.get(word, word) for word in shlex.split(line)]
        only_named = any(f"{each} ".startswith(f"{line} ") for each in known)
        assert only_named or understood(shlex.join(words)), line


@pytest.mark.parametrize(
    "page", sorted({*MANUAL, *ROOT.glob("*.md"), ROOT / "tests/README.md"}), ids=lambda page: page.name
)
def test_every_code_block_is_fenced_and_names_its_language(page: Path) -> None:
    for block in manual.blocks(page.read_text()):
        assert block.language, block.code
        assert block.language == "console" or not manual.PROMPT.match(block.code), block.code


@pages
def test_no_example_serves_the_working_folder(page: Path) -> None:
    for command in re.findall(r"-m http\.server.*", "".join(manual.examples(page.read_text()))):
        assert "-d $(mktemp -d)" in command


@pages
def test_every_setting_exists(page: Path) -> None:
    known = {table.name: msgspec.structs.fields(table.type) for table in msgspec.structs.fields(Settings)}
    for table, key in re.findall(r"`\[(\w+)\] (\w+)", page.read_text()):
        assert key in {field.name for field in known[table]}, f"[{table}] {key}"


@pages
def test_every_table_is_whole(page: Path) -> None:
    """A blank line in a table leaves rows without a header, and a stray bar adds a column."""
    for table in re.findall(r"(?m)(?:^\|.*\n)+", page.read_text()):
        rows = [re.split(r"(?<!\\)\|", row) for row in table.splitlines()]
        assert {cell.strip() for cell in rows[min(1, len(rows) - 1)]} == {"", "---"}, table
        assert len({*map(len, rows)}) == 1, table
