"""What ``make test-platforms`` and ``make test-real`` run on other platforms. tests/long runs these jobs."""

from collections import defaultdict
from pathlib import PurePath
from typing import NamedTuple

from tests.platforms import debian13, guest
from tests.platforms.common import CHECKOUT

DEMO = ("python", "-m", "meshctl.lab.demo")
PYTEST = ("pytest", "-q", "-p", "no:cacheprovider", "--tb=short", "--durations=10")
WITH_BR_NETFILTER = ("sh", "-c", 'modprobe br_netfilter && exec "$@"', "sh")  # as on a host with Docker
LONG_PYTEST = ("env", "MESHD_REAL=1", *PYTEST)
MARKED_PYTEST = (*LONG_PYTEST, "-m", "guest")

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

KERNEL_INDEPENDENT = (
    "*_bytes.py",
    "acceleration/*_bpf_object.py",
    "cli/*_cni_plugin.py",
    "cli/*_map_port.py",
    "cli/*_process.py",
    "devices/*_links_requests.py",
    "firewall/*_collisions.py",
    "firewall/*_nft_versions.py",
    "firewall/*_nfttool.py",
    "firewall/*_ruleset_listing.py",
    "host/*_first_address.py",
    "host/*_networkd.py",
    "host/*_sysctl.py",
    "netlink/*_frames.py",
    "netlink/*_netlink_faults.py",
    "netlink/*_own_events.py",
    "netlink/*_watch_events.py",
    "policy/*_listing.py",
    "wireguard/*_userspace.py",
    "*_apply_outcomes.py",
    "*_inventory.py",
)
"""Files in tests/kernel that test meshd's own logic or another program. No guest runs them."""

KERNEL_JOBS = {
    "nftables and services": ("*_nft.py", "*_pruning.py", "*_rulesets.py", "*_services.py"),
    "firewall": ("firewall/*",),
    "policy": ("policy/*",),
    "devices and host": ("devices/*", "host/*", "wireguard/*"),
    "netlink and others": ("*",),
}
"""Title -> the files of a job on Linux 6.1. A file belongs to the first job that matches it."""

ACCELERATION_JOBS = {
    "packets with and without acceleration": ("*_differential.py",),
    "acceleration and NICs' drivers": ("*_offloads.py", "*_stacked_nics.py"),
    "acceleration": ("*",),
}
"""Like KERNEL_JOBS, for tests/kernel/acceleration. These run on Linux 6.12, because 6.1 does not accelerate."""

LAB_JOBS = {
    "settings of acceleration": ("acceleration/*",),
    "commands": ("commands/*",),
    "advice": ("advice/*",),
    "ipvlan": ("*_ipvlan.py",),
    "networks and endpoints": ("networks/*", "endpoints/*"),
    "relays": ("relays/*",),
    "services": ("services/*",),
    "ten quiet minutes": ("*_quiet.py",),
    "faults and others": ("*",),
}
"""Like KERNEL_JOBS, for the labs with the guest marker."""

LABS_WITH_BR_NETFILTER = ("settings of acceleration", "commands")
"""The other jobs begin without the module, which this machine's kernel may have built in."""

LAB_VARIANTS = (
    "partial_loss_is_no_outage",
    "gossip_only_over_tcp",
    "only_forwards_a_published_service",
    "barrier_that_cannot_be_restored",
    "drain_moves_the_addresses_first",
    "refuses_while_empty and (internal or encrypted)",
    "foreign_rules and access",
    "gate and (test_status or starts_after or lan_address or no_datagram or upgrade)",
)
"""Expressions for -k: marked labs that ask nothing more of the kernel than the others do. No guest runs them."""

KERNEL_TESTS_ON_6_12 = (
    "devices/*_links.py",
    "devices/*_supported.py",
    "devices/*_uppers.py",
    "firewall/*_saved_ruleset.py",
    "netlink/*_watch.py",
    "rtnetlink/*_neighbours.py",
    "policy/*_sctp.py",
)

LABS_ON_6_12 = (
    "tests/lab/acceleration/test_lab_acceleration.py",
    "tests/lab/networks/test_lab_cleartext.py",
    "tests/lab/networks/test_lab_ipvlan.py",
    "-k",
    "connections_are_accelerated or the_kernels_wireguard or l2_endpoints or a_vlan or a_bond",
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
        Job("acceleration on emulated NICs", "6.12", (*LONG_PYTEST, *ACCELERATION_ON_NICS), nics=ALL_NICS),
    ]


def full() -> list[Job]:
    """Return the long jobs. The demo on Debian 13, and with forked programs on Linux 6.1, is in tests/real."""
    labs = _split(_labs_with_guest_marker(), {"relays": LAB_JOBS["relays"], "others": ("*",)})
    return [
        *_on_oldest_kernel(),
        *_on_newer_kernel(),
        Job("marked labs", debian13.NAME, (*MARKED_PYTEST, *labs["others"])),
        Job("relay labs", debian13.NAME, (*debian13.WITH_OLDER_WIREGUARD, *MARKED_PYTEST, *labs["relays"])),
        Job("kernel tests", debian13.NAME, (*LONG_PYTEST, "tests/kernel")),
        Job("unit tests", debian13.NAME, (*PYTEST, "tests/unit")),
    ]


def _on_oldest_kernel() -> list[Job]:
    """Return the jobs for Linux 6.1, which runs every test whose subject depends on the kernel."""
    jobs = []
    left_out = (*KERNEL_INDEPENDENT, "acceleration/*")
    kernel_tests = [file for file in _test_files("kernel") if not _matches(file, left_out)]
    for title, files in _split(kernel_tests, KERNEL_JOBS).items():
        command = (*WITH_BR_NETFILTER, *LONG_PYTEST, *files)
        jobs.append(Job(f"kernel tests: {title}", "6.1", command, nics=ALL_NICS))

    without_variants = ("-k", f"not ({' or '.join(LAB_VARIANTS)})")
    for title, files in _split(_labs_with_guest_marker(), LAB_JOBS).items():
        prefix = WITH_BR_NETFILTER if title in LABS_WITH_BR_NETFILTER else ()
        jobs.append(Job(f"labs: {title}", "6.1", (*prefix, *MARKED_PYTEST, *without_variants, *files)))

    # The verifier of Linux 6.6 lies between this kernel's and that of 6.12.
    verifier = (*PYTEST, "-k", "only_loading", "tests/kernel/acceleration/test_kernel_attachment.py")
    blocked = (*LONG_PYTEST, "-k", "modules", "tests/lab/faults/test_lab_kernel_options.py")
    readme = (*MARKED_PYTEST, "tests/lab/commands/test_lab_hosts.py")
    tunnel = (*LONG_PYTEST, "-k", "booted_with", "tests/lab/advice/test_lab_advice_tunnels.py")
    return [
        *jobs,
        Job("demo", "6.1", DEMO),
        Job("loading the BPF programs", "6.1", verifier),
        Job("blocked modules", "6.1", ("env", "MESHD_BLOCK_MODULES=1", *blocked)),
        Job("README example without IPv6", "6.1", readme, boot_args="ipv6.disable=1"),
        Job("encrypted network without IPv6", "6.1", tunnel, boot_args="ipv6.disable=1"),
    ]


def _on_newer_kernel() -> list[Job]:
    """Return the jobs for Linux 6.12. Apart from acceleration, the main paths suffice on this kernel."""
    files = [file for file in _test_files("kernel") if _matches(file, KERNEL_TESTS_ON_6_12)]
    programs = [file for file in _test_files("kernel/acceleration") if not _matches(file, KERNEL_INDEPENDENT)]
    return [
        *(
            Job(f"kernel tests: {title}", "6.12", (*WITH_BR_NETFILTER, *LONG_PYTEST, *tests), nics=ALL_NICS)
            for title, tests in _split(programs, ACCELERATION_JOBS).items()
        ),
        Job("labs: acceleration", "6.12", (*WITH_BR_NETFILTER, *MARKED_PYTEST, "tests/lab/acceleration")),
        Job("demo with br_netfilter", "6.12", (*WITH_BR_NETFILTER, *DEMO)),
        Job("kernel tests: devices and events", "6.12", (*WITH_BR_NETFILTER, *LONG_PYTEST, *files)),
        Job(
            "labs: link types, and acceleration without br_netfilter", "6.12", (*MARKED_PYTEST, *LABS_ON_6_12)
        ),
    ]


def _test_files(folder: str) -> list[str]:
    files = (CHECKOUT / "tests" / folder).rglob("test_*.py")
    return sorted(str(file.relative_to(CHECKOUT)) for file in files)


def _labs_with_guest_marker() -> list[str]:
    """Return the files to collect. Collecting all of tests/lab would take minutes in a guest."""
    files = _test_files("lab") + _test_files("real")
    return [file for file in files if "mark.guest" in (CHECKOUT / file).read_text()]


def _matches(file: str, patterns: tuple[str, ...]) -> bool:
    return any(map(PurePath(file).match, patterns))


def _split(files: list[str], jobs: dict[str, tuple[str, ...]]) -> dict[str, list[str]]:
    """Group the files by the title of the first job whose patterns match."""
    groups = defaultdict(list)
    for file in files:
        title = next(title for title, patterns in jobs.items() if _matches(file, patterns))
        groups[title].append(file)
    return groups
