"""Runs a command on one of Debian 12's kernels, in a QEMU guest with software emulation and no network.

The guest has no disk image. Its root is this machine's, shared read-only, with the kernel's modules and a
snapshot of the checkout layered on top. Changes stay in the guest's memory. ``guest-init`` mounts all that."""

import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from tests.platforms.common import CHECKOUT, BuildError, cached, call, environment, snapshot
from tests.platforms.kernels import NICS, fetch_kernel

KERNELS = {"6.1": "linux-image-amd64", "6.12": "linux-image-6.12-amd64"}
"""Kernel series -> the Debian 12 metapackage that depends on its latest build."""

BOOT_MODULES = ("virtio_pci", "9pnet_virtio", "9p", "overlay")

KERNEL_ARGUMENTS = (
    "console=ttyS0",
    "quiet",
    "panic=-1",  # with -no-reboot, a panic ends QEMU
    "no_timer_check",  # the boot-time timer test can fail under emulation
    "tsc=reliable",
    "nokaslr",  # fixed addresses let QEMU reuse translated code across processes
    "norandmaps",
    "mitigations=off",  # this and the rest only save instructions
    "init_on_alloc=0",
    "audit=0",
    "cryptomgr.notests",
)
TEST_TIMEOUT_S = 1800
"""pytest's limit for one test, on the guest's clock."""


def kernel(series: str) -> Path:
    """Return the folder of one of KERNELS, downloading it on first use."""
    return cached(f"linux-{series}-amd64", partial(fetch_kernel, KERNELS[series], "amd64", BOOT_MODULES))


def run(series: str, command: Sequence[str], scratch: Path) -> int:
    """Run ``command`` in the checkout on a kernel of ``series``, print its output and return its status."""
    linux = kernel(series)
    job = scratch / "job"
    job.mkdir()
    _compile(command)
    snapshot(scratch / "checkout")
    variables = environment(series, Path(sys.prefix)) | {"PYTEST_TIMEOUT": str(TEST_TIMEOUT_S)}
    assignments = [f"{key}={value}" for key, value in variables.items()]
    (job / "checkout").write_text(str(CHECKOUT))
    (job / "command").write_text(shlex.join(["exec", "env", "-i", *assignments, *command]))
    (job / "output").touch()
    _make_initramfs(linux, scratch)
    with subprocess.Popen(_with_nics(_qemu(linux, scratch)), stdin=subprocess.DEVNULL) as qemu:
        try:
            _follow(job / "output", qemu)
        finally:
            qemu.kill()
    if not (job / "status").exists():
        console = (scratch / "console").read_text(errors="replace") if (scratch / "console").exists() else ""
        raise BuildError(f"the guest stopped before the command ended. Its console:\n{console[-4000:]}")
    return int((job / "status").read_text())


def _compile(command: Sequence[str]) -> None:
    """Byte-compile the code here, which would take minutes in the guest."""
    writing = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
    call(sys.executable, "-m", "compileall", "-q", "meshd", "cli", cwd=CHECKOUT, env=writing)
    if "pytest" in command:  # it caches test modules with rewritten asserts; the guest reports any error
        pytest = command[command.index("pytest") :]
        collect = [sys.executable, "-m", *pytest, "--collect-only", "-p", "no:cacheprovider"]
        subprocess.run(collect, cwd=CHECKOUT, env=writing, capture_output=True, check=False)


def _make_initramfs(linux: Path, scratch: Path) -> None:
    tree = scratch / "initramfs"
    shutil.copytree(linux / "boot-modules", tree / "modules")
    shutil.copy(shutil.which("busybox") or "/bin/busybox", tree / "busybox")
    shutil.copy(Path(__file__).with_name("guest-init"), tree / "init")
    call("sh", "-c", "find . | ./busybox cpio -o -H newc >../initramfs.cpio", cwd=tree)


def _qemu(linux: Path, scratch: Path) -> list[str]:
    def share(tag: str, folder: Path, access: str = "readonly=on") -> tuple[str, str]:
        return "-virtfs", f"local,mount_tag={tag},path={folder},security_model=none,multidevs=remap,{access}"

    return [
        "qemu-system-x86_64", "-nodefaults", "-display", "none", "-nic", "none", "-no-reboot",
        "-accel", "tcg", "-smp", "1", "-m", "3G",
        # The guest's clock advances 1 ns per instruction, so load on this machine trips no timeout in the guest.
        "-icount", "shift=0",
        "-kernel", str(linux / "vmlinuz"), "-initrd", str(scratch / "initramfs.cpio"),
        "-append", " ".join([*KERNEL_ARGUMENTS, os.environ.get("MESHD_BOOT_ARGS", "")]), "-serial", f"file:{scratch / 'console'}",
        "-device", "virtio-rng-pci",
        *share("machine", Path("/")), *share("kernel", linux / "layer"), *share("checkout", scratch / "checkout"),
        *share("job", scratch / "job", "readonly=off"),
    ]  # fmt: skip


def _with_nics(qemu: list[str]) -> list[str]:
    """Add the NICs of MESHD_GUEST_NICS to QEMU's command.

    A cable is a bridge of two tap devices, which carry virtio's offloads. It is in a network namespace of QEMU's own."""
    drivers = [driver for driver in os.environ.get("MESHD_GUEST_NICS", "").split(",") if driver]
    if unknown := [driver for driver in drivers if driver not in NICS]:
        raise BuildError(f"MESHD_GUEST_NICS takes {' and '.join(NICS)}, not {unknown[0]}")
    script, options = (
        ["sysctl -qew net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0"],
        [],
    )
    for driver in drivers:
        script += [
            f"ip link add {driver} type bridge",
            f"ip link set {driver} addrgenmode none",
            f"ip link set {driver} up",
        ]
        for tap in (f"{driver}-a", f"{driver}-b"):
            script += [
                f"ip tuntap add {tap} mode tap",
                f"ip link set {tap} addrgenmode none",
                f"ip link set {tap} master {driver} up",
            ]
            options += ["-netdev", f"tap,id={tap},ifname={tap},script=no,downscript=no"]
            options += ["-device", f"{NICS[driver]},netdev={tap},romfile="]
    cables = ["unshare", "--net", "sh", "-ec", "; ".join([*script, 'exec "$@"']), "sh"]
    return [*cables, *qemu, *options] if drivers else qemu


def _follow(output: Path, qemu: subprocess.Popen) -> None:
    """Copy what the guest appends to ``output`` to standard output, until QEMU has exited."""
    with output.open("rb") as file:
        running = True
        while running:
            time.sleep(0.5)
            running = qemu.poll() is None
            sys.stdout.buffer.write(file.read())
            sys.stdout.flush()
