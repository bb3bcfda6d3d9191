"""The parts of ``make test-real``, and their jobs: one for each test file, or for each run on another platform."""

import math
import platform
import sys
from typing import NamedTuple

from tests.long.jobs import TEMPORARY, Job
from tests.platforms import guest, suites
from tests.platforms.common import call

PYTEST = (sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider")


class Selection(NamedTuple):
    marks: str
    folder: str
    cores: float  # how many a file keeps busy, on average
    variables: tuple[str, ...] = ()
    options: tuple[str, ...] = ()

    def pytest(self, *arguments: str) -> tuple[str, ...]:
        """Return the command for these tests. If the arguments name no path, it searches the part's folder."""
        selection = ("-m", self.marks, "-o", f"testpaths={self.folder}")
        return ("env", "MESHD_REAL=1", *self.variables, *PYTEST, *selection, *self.options, *arguments)


SELECTIONS = {
    "docker28": Selection("docker", "tests/real", 0.5, ("MESHD_DOCKER=28",)),
    "runtimes": Selection("real and not (docker or emulated)", "tests/real", 0.5),
    "docker26": Selection("every_docker or also_docker26", "tests/real", 0.5, ("MESHD_DOCKER=26",)),
    "docker20": Selection("every_docker", "tests/real", 0.5, ("MESHD_DOCKER=20",)),
    "labs": Selection("long and not (real or alone)", "tests", 0.25),
    "large": Selection("alone", "tests/lab", math.inf, options=("-s",)),
    "emulated": Selection("emulated", "tests/real", 1),
}
SUITES = {"platforms": suites.full, "platforms-quick": suites.quick}
ALL = (*SELECTIONS, "platforms")


def jobs_of(part: str) -> list[Job]:
    if part in SUITES:
        return _platform_jobs(part)
    selection = SELECTIONS[part]
    tests = call(*selection.pytest("--collect-only")).splitlines()
    files = dict.fromkeys(test.partition("::")[0] for test in tests if "::" in test)
    options = ("--durations=10", f"--basetemp={TEMPORARY}")
    return [Job(part, file, selection.pytest(*options, file), selection.cores) for file in files]


def _platform_jobs(part: str) -> list[Job]:
    jobs = []
    for run in SUITES[part]():
        name = f"{run.platform}, {run.title}"
        if run.platform in guest.KERNELS and platform.machine() != "x86_64":
            print(f"{name}: skipped, the guest runs this machine's programs and needs x86-64")
            continue
        variables = (
            f"TMPDIR={TEMPORARY}",
            f"MESHD_BOOT_ARGS={run.boot_args}",
            f"MESHD_GUEST_NICS={run.nics}",
        )
        command = ("env", *variables, sys.executable, "-m", "tests.platforms", run.platform, *run.command)
        jobs.append(Job(part, name, command, cores=1 if run.platform in guest.KERNELS else 0.5))
    return jobs
