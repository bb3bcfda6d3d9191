"""The parts of ``make test-real``, and their jobs: one for each test file, or for each run on another platform."""

import math
import platform
import sys
from typing import NamedTuple

from tests.long.jobs import TEMPORARY, Job
from tests.platforms import guest, suites
from tests.platforms.common import BuildError, call

PYTEST = (sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider")


class Selection(NamedTuple):
    marks: str
    folder: str
    cores: float  # how many a file keeps busy, on average
    variables: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    names: tuple[str, ...] = ()  # if given, only the tests whose names contain one of these

    def pytest(self, *arguments: str) -> tuple[str, ...]:
        """Return the command for these tests. If the arguments name no path, it searches the part's folder."""
        selection = ("-m", self.marks, "-o", f"testpaths={self.folder}")
        if self.names:
            selection += ("-k", " or ".join(self.names))
        return ("env", "MESHD_REAL=1", *self.variables, *PYTEST, *selection, *self.options, *arguments)


MAIN_PATHS = (
    "test_real_docker_stand_ins",
    "test_containers_of_two_engines_ping_each_other_and_leave_nothing",
    "test_a_containers_first_lookup_finds_a_name_on_another_host",
    "test_published_ports_and_networks_without_a_way_out",
    "test_dockers_health_status_and_stop_signal_take_a_container_out",
    "test_a_containers_first_packet_is_judged_by_its_labels_and_names",
)
"""The tests that run on both stand-ins for Docker 29."""
ON_CONTAINERD_STORE = (
    "test_a_containers_own_labels_count_and_its_images_do_not",
    "test_containers_keep_their_addresses_in_any_order_beside_a_new_one[default]",  # the store has no vfs
    "test_each_alarm_ends_with_its_cause_or_its_advice",
    "test_one_command_deploys_updates_and_removes_a_project",
)
NFTABLES = ("MESHD_DOCKER=29", "MESHD_DOCKER_FIREWALL=nftables")

SELECTIONS = {
    "docker28": Selection("docker", "tests/real", 0.5, ("MESHD_DOCKER=28",)),
    "runtimes": Selection("real and not (docker or emulated)", "tests/real", 0.5),
    "docker26": Selection("every_docker or also_docker26", "tests/real", 0.5, ("MESHD_DOCKER=26",)),
    "docker20": Selection("every_docker", "tests/real", 0.5, ("MESHD_DOCKER=20",)),
    "docker29": Selection(
        "docker", "tests/real", 0.5, ("MESHD_DOCKER=29",), names=MAIN_PATHS + ON_CONTAINERD_STORE
    ),
    "docker29-nftables": Selection("docker", "tests/real", 0.5, NFTABLES, names=MAIN_PATHS),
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
    if missing := [name for name in selection.names if not any(name in test for test in tests)]:
        raise BuildError(f"the part {part} lists tests that do not exist: {', '.join(missing)}")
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
