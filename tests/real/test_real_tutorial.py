"""docs/tutorial.md, typed as printed into a lab with real Docker engines and Compose. Each command must print what the
page shows, apart from addresses, ids and times."""

import re
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest

from tests.support import dockers

pytestmark = [pytest.mark.long, pytest.mark.ci_docker, pytest.mark.timeout(900)]

TEXT = (Path(__file__).parents[2] / "docs/tutorial.md").read_text()
MESHCTL = str(Path(sys.executable).parent / "meshctl")
STEP = re.compile(r"(?m)^    (host\d)# (.*)\n((?:    (?!host\d# ).*\n)*)")
VARYING = re.compile(r"\b(10(\.\d+){3}(/\d+)?|[0-9a-f]{8,}|[\d.]+ ?m?s|\d+\.\d+)\b")
SETTLE_S = 60


def comparable(output):
    """Return the lines in any order, without what differs from run to run."""
    output = re.sub(r"\bshop-(\w+)-1\b", r"shop_\1_1", output)  # as the page says, Compose 2 uses hyphens
    return sorted(" ".join(VARYING.sub("X", line).split()) for line in output.strip().splitlines())


@pytest.fixture
def shell(tmp_path):
    """Bring up the page's lab; return a function that types a line on a host."""
    where = ("--dir", str(tmp_path / "lab"))
    (up,) = re.findall(r"(?m)^    meshctl lab up (.*)$", TEXT)

    def type_line(host, line, stdin=""):
        command = [MESHCTL, "lab", "exec", *where, host, "--", "sh", "-c", line]
        return subprocess.run(
            command, input=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
        )

    with dockers.lab_up(tmp_path / "lab", *up.split()):
        yield type_line


def test_the_tutorial_works_as_printed(shell):
    (file,) = re.findall(r"(?m)^    services:\n(?:    .*\n)+", TEXT)
    for host in ("host1", "host2", "host3"):
        shell(host, "mkdir -p /opt/shop && cat >/opt/shop/compose.yaml", textwrap.dedent(file))
    steps, token = STEP.findall(TEXT), "TOKEN"
    assert len(steps) > 20
    for host, line, shown in steps:
        deadline = time.monotonic() + SETTLE_S
        done = shell(host, line.replace("TOKEN", token))
        while shown and comparable(done.stdout) != comparable(shown) and time.monotonic() < deadline:
            time.sleep(1)  # a reader types more slowly than containers start
            done = shell(host, line)
        if shown:
            assert comparable(done.stdout) == comparable(shown), f"{host}# {line}\n{done.stdout}"
        else:
            assert done.returncode == 0, f"{host}# {line}\n{done.stdout}"
        token = next(iter(re.findall(r"meshd1\.\S+", done.stdout)), token)
    assert shell("host1", "meshctl endpoint ls -q").stdout == ""
