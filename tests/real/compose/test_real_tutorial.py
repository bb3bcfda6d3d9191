"""docs/start/tutorial.md, typed as printed into a lab with real Docker engines and Compose. Each command must print what the
page shows, apart from addresses, ids, times and the counts of connections."""

import re
import shlex
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from meshctl.lab.cluster import DEFAULT_DIR
from tests.real.rigs.browser import browser
from tests.support import dockers, manual

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

MESHCTL = str(Path(sys.executable).with_name("meshctl"))
COUNTS = re.compile(r"(?<=/tcp)( +\d+){3}")
TEXT = COUNTS.sub("", manual.page("docs/start/tutorial.md"))
SECTIONS = manual.sections(TEXT)
*_, LAB_UP, LAB_EXEC, COPY = manual.steps(SECTIONS["Start with a lab"])
(SERVE_MAP,) = (step for step in manual.steps(SECTIONS["Open the map"]) if step.host == "lab")
SUMMARY = manual.example(TEXT, "shop on host1")
AFTER_THE_MAP = TEXT[TEXT.index("## See who talks to whom") : TEXT.index("## Clean up")]


class Shell:
    """The shell that the page opens on host1. It starts in the checkout, and remembers a `cd`."""

    def __init__(self, lab):
        words = shlex.split(LAB_EXEC.line)
        self._command = [MESHCTL, *words[1:3], "--dir", lab.dir, *words[3:]]
        self._cd = f"cd {shlex.quote(str(manual.ROOT))}"
        self.last_output = ""

    def __call__(self, host, line):
        assert host == "host1"
        script = f"exec 2>&1; {self._cd}; {line}"
        done = subprocess.run(self._command, input=script, capture_output=True, text=True, check=False)
        if line.startswith("cd "):
            self._cd = line
        self.last_output = done.stdout
        done.stdout = COUNTS.sub("", done.stdout)
        return done


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    flags = LAB_UP.line.removeprefix(".venv/bin/meshctl lab up").split()
    version = max(dockers.default(), 26)  # Docker 20.10 comes with Compose 1
    with dockers.lab_up(tmp_path_factory.mktemp("tutorial") / "lab", *flags, version=version) as made:
        yield made


@contextmanager
def live_map(lab):
    """Run the page's command for the map, on a free port, and yield its URL."""
    line = SERVE_MAP.line.replace(str(DEFAULT_DIR), str(lab.dir)).replace(":7980", ":0")
    with subprocess.Popen([MESHCTL, *line.split()[1:]], stdout=subprocess.PIPE, text=True) as server:
        try:
            yield server.stdout.readline().strip()
        finally:
            server.terminate()


def test_deployment_from_a_folder_that_lab_hosts_share_is_refused(lab, tmp_path):
    done = Shell(lab)(
        "host1", f"cp -r docs/start/shop {tmp_path}; cd {tmp_path}/shop; meshctl compose up --all"
    )
    assert done.returncode == 1
    assert "the lab's hosts share" in done.stdout
    assert not list(tmp_path.glob("shop/*override*"))


@pytest.mark.also_docker26
def test_the_tutorial_works_as_printed(lab, tmp_path):
    shell = Shell(lab)
    shell(COPY.host, COPY.line).check_returncode()
    manual.follow(SECTIONS["Deploy the application"], shell)
    assert shell.last_output.endswith(SUMMARY)
    with live_map(lab) as url, browser(tmp_path / "browser") as page:
        page.open(url)
        page.wait("document.querySelectorAll('#edges [data-state=ok]').length === 2")
        manual.follow(AFTER_THE_MAP, shell)
        page.wait("document.querySelectorAll('#edges [data-state=denied]').length === 1")
    manual.follow(SECTIONS["Clean up"], shell)
    for kind in ("endpoint", "service", "policy"):
        assert shell("host1", f"meshctl {kind} ls -q").stdout == ""
