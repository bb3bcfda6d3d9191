"""What ``make test-platforms`` and ``make test-real`` run on other platforms. tests/long runs these jobs."""

from typing import NamedTuple

from tests.platforms import debian13, guest
from tests.platforms.common import CHECKOUT

DEMO = ("python", "-m", "meshctl.lab.demo")
PYTEST = ("pytest", "-q", "-p", "no:cacheprovider", "--tb=short", "--durations=10")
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
    blocked = (*LONG_PYTEST, "-k", "modules", "tests/lab/faults/test_lab_kernel_options.py")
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
