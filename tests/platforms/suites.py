"""The platform runs of ``make test-platforms`` and ``make test-real``: ``python -m tests.platforms.suites SUITE``

Jobs run side by side. Each prints one line when it passes, and its whole output when it fails.
Flaky tests are shown too."""

import os
import platform
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from tests.platforms import debian13, guest
from tests.platforms.common import CHECKOUT

JOB_LIMITS_S = {"quick": 30 * 60, "full": 4 * 3600}
"""Per suite: ends a job that hangs. This is several times what the slowest job needs on a busy machine."""

DEMO = ("python", "-m", "meshctl.lab.demo")
PYTEST = (
    "pytest",
    "-q",
    "-p",
    "no:cacheprovider",
    "--tb=short",
    "--workers=1",
)  # one worker, so that a disturbed file is retried
WITH_BR_NETFILTER = ("sh", "-c", 'modprobe br_netfilter && exec "$@"', "sh")  # as on a host with Docker
LONG_PYTEST = ("env", "MESHD_REAL=1", *PYTEST)

KERNEL_DEPENDENT = (
    "tests/kernel/netlink/test_kernel_watch.py",
    "--deselect=tests/kernel/netlink/test_kernel_watch.py::test_what_somebody_else_does_is_told",  # slow
    "tests/kernel/rtnetlink/test_kernel_neighbours.py",
    "tests/kernel/test_kernel_actual.py",
    "tests/kernel/test_kernel_apply.py",
    "tests/kernel/devices/test_kernel_links.py",
    "tests/kernel/devices/test_kernel_supported.py",
    "tests/kernel/firewall/test_kernel_nameserver.py",
    "tests/kernel/firewall/test_kernel_pruning.py",
    "tests/kernel/firewall/test_kernel_rulesets.py",
    "tests/kernel/firewall/test_kernel_saved_ruleset.py",
    "tests/kernel/host/test_kernel_lanaddresses.py::test_only_an_advertisement_from_the_lan_itself_silences_the_holder",
)
"""The tests that depend most on the kernel's version and configuration."""

POLICY_PROPERTY = (
    "tests/kernel/policy/test_kernel_policy.py::test_real_packets_do_what_the_deciding_function_says"
)

ALL_NICS = ",".join(guest.NICS)
ACCELERATION_ON_NICS = (
    "tests/kernel/acceleration/test_kernel_differential.py",
    "-k",
    "(virtio_net or e1000) and (underlay or streams or datagrams or burst)",
)


class Job(NamedTuple):
    title: str
    platform: str
    command: tuple[str, ...]
    boot_args: str = ""
    nics: str = ""  # the drivers of a guest's emulated NICs


def quick() -> list[Job]:
    """Return the jobs for a change to meshd/system/kernel, the slowest first."""
    return [
        Job("kernel-dependent tests", "6.1", (*PYTEST, *KERNEL_DEPENDENT)),
        Job("kernel tests", debian13.NAME, (*PYTEST, "tests/kernel")),
        Job("policy against real packets", "6.1", (*PYTEST, "--seeds=1", POLICY_PROPERTY)),
        Job("acceleration on emulated NICs", "6.1", (*LONG_PYTEST, *ACCELERATION_ON_NICS), nics=ALL_NICS),
    ]


def full() -> list[Job]:
    """Return the long jobs. The demo on Debian 13 and Linux 6.1 is in tests/real."""
    labs = (*LONG_PYTEST, "-m", "guest", *_labs_with_guest_marker())
    kernel_tests = (*LONG_PYTEST, "tests/kernel")
    readme = (*LONG_PYTEST, "-m", "guest", "tests/lab/commands/test_lab_hosts.py")
    tunnel = (*LONG_PYTEST, "-k", "booted_with", "tests/lab/advice/test_lab_advice_tunnels.py")
    accelerated = (*LONG_PYTEST, "-m", "guest", "tests/lab/acceleration")
    blocked = (*LONG_PYTEST, "--retries=0", "-k", "modules", "tests/lab/faults/test_lab_kernel_options.py")
    return [
        Job("marked labs", "6.1", labs),
        Job("marked labs", "6.12", labs),
        Job("kernel tests", "6.1", kernel_tests, nics=ALL_NICS),
        Job("kernel tests with br_netfilter", "6.12", (*WITH_BR_NETFILTER, *kernel_tests), nics=ALL_NICS),
        Job("marked labs", debian13.NAME, labs),
        Job("kernel tests", debian13.NAME, kernel_tests),
        Job("unit tests", debian13.NAME, (*PYTEST, "tests/unit")),
        Job("demo with br_netfilter", "6.12", (*WITH_BR_NETFILTER, *DEMO)),
        Job("acceleration with br_netfilter", "6.1", (*WITH_BR_NETFILTER, *accelerated)),
        Job("blocked modules", "6.1", ("env", "MESHD_BLOCK_MODULES=1", *blocked)),
        Job("README example without IPv6", "6.1", readme, boot_args="ipv6.disable=1"),
        Job("encrypted network without IPv6", "6.1", tunnel, boot_args="ipv6.disable=1"),
    ]


def _labs_with_guest_marker() -> list[str]:
    """Return the files to collect. Collecting all of tests/lab would take minutes in a guest."""
    files = sorted(
        file for tree in ("lab", "real") for file in (CHECKOUT / "tests" / tree).rglob("test_*.py")
    )
    return [str(file.relative_to(CHECKOUT)) for file in files if "mark.guest" in file.read_text()]


class Runner:
    """Runs jobs from several threads, and can stop them all."""

    def __init__(self, limit_s: int) -> None:
        self._limit_s = limit_s
        self._running: list[subprocess.Popen[str]] = []

    def passes(self, job: Job) -> bool:
        """Run a job, print its result and return whether it passed."""
        name = f"{job.platform}, {job.title}"
        if job.platform in guest.KERNELS and platform.machine() != "x86_64":
            print(f"{name}: skipped, the guest runs this machine's programs and needs x86-64", flush=True)
            return True
        began = time.monotonic()
        command = [sys.executable, "-m", "tests.platforms", job.platform, *job.command]
        with subprocess.Popen(
            command, cwd=CHECKOUT, env=os.environ | {"MESHD_BOOT_ARGS": job.boot_args, "MESHD_GUEST_NICS": job.nics},
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace",
        ) as process:  # fmt: skip
            self._running.append(process)
            try:
                output, _ = process.communicate(timeout=self._limit_s)
            except subprocess.TimeoutExpired:
                process.terminate()
                output = f"{process.communicate()[0]}\nstopped after {self._limit_s} s"
        took = f"{time.monotonic() - began:.0f} s"
        if process.returncode:
            print(f"{output}\n{name}: FAILED after {took}, exit status {process.returncode}", flush=True)
        else:
            print(f"{name}: ok after {took} ({output.splitlines()[-1]})", flush=True)
            if "\nFLAKY " in output:
                print(output[output.index("= FLAKY =") :], flush=True)
        return process.returncode == 0

    def stop(self) -> None:
        """Tell the running jobs to clean up and exit."""
        for process in self._running:
            process.terminate()


def main(arguments: list[str]) -> int:
    suites = {"quick": quick, "full": full}
    if len(arguments) != 1 or arguments[0] not in suites:
        print(f"usage: python -m tests.platforms.suites {'|'.join(suites)}", file=sys.stderr)
        return 2
    jobs, runner = suites[arguments[0]](), Runner(JOB_LIMITS_S[arguments[0]])
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        try:
            failed = list(pool.map(runner.passes, jobs)).count(False)
        except KeyboardInterrupt:
            pool.shutdown(wait=False, cancel_futures=True)
            runner.stop()
            return 128 + signal.SIGINT
    print(f"platforms: {failed} of {len(jobs)} jobs failed" if failed else "platforms: no job failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
