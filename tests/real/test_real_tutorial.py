"""docs/start/tutorial.md, typed as printed into a lab with real Docker engines and Compose. Each command must print what the
page shows, apart from addresses, ids and times."""

import re
import subprocess
import sys
from pathlib import Path

import manual
import pytest

from tests.support import dockers

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

TEXT = (Path(__file__).parents[2] / "docs/start/tutorial.md").read_text()
MESHCTL = str(Path(sys.executable).parent / "meshctl")


@pytest.fixture
def shell(tmp_path):
    """Bring up the page's lab; return a function that types a line on a host."""
    where = ("--dir", str(tmp_path / "lab"))
    (up,) = re.findall(r"(?m)^    meshctl lab up (.*)$", TEXT)

    def type_line(host, line):
        command = [MESHCTL, "lab", "exec", *where, host, "--", "sh", "-c", line]
        return subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )

    with dockers.lab_up(tmp_path / "lab", *up.split()):
        yield type_line


def test_the_tutorial_works_as_printed(shell):
    assert len(manual.steps(TEXT)) > 20
    manual.follow(TEXT, shell)
    for kind in ("endpoint", "service", "policy"):
        assert shell("host3", f"meshctl {kind} ls -q").stdout == ""
