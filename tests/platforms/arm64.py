"""A Debian 12 arm64 machine under QEMU, booted by systemd from a disk image.

This machine cannot run arm64 programs, so it only extracts the packages, and the guest installs them at its first
boot. The resulting image is cached, and later guests discard their changes to it."""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.platforms.common import BuildError, apt_source, cached, call
from tests.platforms.guest import KERNEL_ARGUMENTS
from tests.platforms.kernels import fetch_kernel
from tests.platforms.rootfolder import MIRROR_SETTINGS

KERNELS = {"6.1": "linux-image-arm64", "6.12-16k": "linux-image-6.12-arm64-16k"}
"""Name -> Debian 12's metapackage. The second has pages of 16 KiB, like the kernel of a Raspberry Pi 5."""

BOOT_MODULES = ("virtio_pci", "virtio_blk", "virtio_console", "crc32c_generic", "ext4", "9pnet_virtio", "9p")
PACKAGES = (
    "?essential", "usr-is-merged", "mawk", "apt", "systemd-sysv", "udev", "dbus", "kmod", "busybox-static",
    "python3", "nftables", "iproute2", "adduser",  # the package depends on these
    "iputils-ping", "procps", "iptables", "tcpdump", "curl", "bind9-dnsutils",  # .ci/needs/demo
)  # fmt: skip
FILES = Path(__file__).with_name("arm64-files")
INSTALL_S = 2 * 3600


class Guest:
    """A running guest. It sees the folder ``job`` as /job."""

    def __init__(self, qemu: subprocess.Popen[str], scratch: Path) -> None:
        self._qemu, self._scratch = qemu, scratch
        self.job = scratch / "job"
        self._answer()  # it has booted

    def sh(self, script: str) -> str:
        """Run a shell script as root, and return its standard output. Fail if the script does."""
        (self.job / "script").write_text(script)
        print(file=self._qemu.stdin, flush=True)
        status = int(self._answer())
        output, errors = ((self.job / name).read_text(errors="replace") for name in ("stdout", "stderr"))
        assert status == 0, f"{script}\n{output}{errors}"
        return output

    def _answer(self) -> str:
        if not (line := self._qemu.stdout.readline()):
            raise _stopped(self._scratch)
        return line


def kernel(name: str) -> Path:
    """Return the folder of one of KERNELS, downloading it on first use."""
    return cached(f"linux-{name}-arm64", partial(fetch_kernel, KERNELS[name], "arm64", BOOT_MODULES))


@contextmanager
def booted(kernel_name: str, namespace: str = "", tap: str = "") -> Iterator[Guest]:
    """Boot a guest. Its eth0 is connected to the device ``tap`` in a network namespace, if one is given."""
    system = cached("bookworm-arm64", _build_system)
    with tempfile.TemporaryDirectory(prefix="meshd-arm64-") as scratch:
        command = [
            *_prepare(kernel(kernel_name), system, Path(scratch), "/sbin/init"),
            "-snapshot", "-icount", "shift=0",  # see guest.py
            "-device", "virtio-serial-pci", "-chardev", "stdio,id=job", "-device", "virtserialport,chardev=job",
        ]  # fmt: skip
        if tap:
            command = [
                "ip", "netns", "exec", namespace, *command,
                "-netdev", f"tap,id=lan,ifname={tap},script=no,downscript=no",
                "-device", "virtio-net-pci,netdev=lan,romfile=",
            ]  # fmt: skip
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as qemu:
            try:
                yield Guest(qemu, Path(scratch))
            finally:
                qemu.kill()


def _build_system(folder: Path) -> None:
    """Write the disk image, and a busybox for the initramfs."""
    settings = call("apt-config", "dump", "--no-empty", *MIRROR_SETTINGS).splitlines()
    with tempfile.TemporaryDirectory(prefix="meshd-arm64-") as name:
        scratch, root = Path(name), Path(name, "root")
        scratch.chmod(0o755)
        call(
            "mmdebstrap", "--variant=extract", "--architectures=arm64", *(f"--include={each}" for each in PACKAGES),
            *(f"--aptopt={line}" for line in settings), "--skip=cleanup/apt/cache",
            '--setup-hook=for each in bin sbin lib; do mkdir -p "$1/usr/$each"; ln -s "usr/$each" "$1"; done',
            "bookworm", root, apt_source("bookworm"), apt_source("bookworm", "-security"),
        )  # fmt: skip
        shutil.copy(root / "bin/busybox", folder)
        call("mke2fs", "-q", "-t", "ext4", "-d", root, folder / "disk", "2G")
        call(*_prepare(kernel("6.1"), folder, scratch, "/job/install"), timeout=INSTALL_S)
        if not (scratch / "job/installed").exists():
            raise _stopped(scratch)


def _prepare(linux: Path, system: Path, scratch: Path, stage: str) -> list[str]:
    """Write the initramfs and the job's folder, and return a QEMU command that boots the program ``stage``."""
    tree = scratch / "initramfs"
    shutil.copytree(linux / "boot-modules", tree / "modules")
    shutil.copy(system / "busybox", tree)
    shutil.copy(FILES / "init", tree)
    call("sh", "-c", "find . | busybox cpio -o -H newc >../initramfs.cpio", cwd=tree)
    shutil.copytree(FILES, scratch / "job")
    return [
        "qemu-system-aarch64", "-nodefaults", "-display", "none", "-nic", "none", "-no-reboot",
        "-machine", "virt", "-cpu", "cortex-a76", "-accel", "tcg", "-smp", "1", "-m", "2G",
        "-kernel", str(linux / "vmlinuz"), "-initrd", str(scratch / "initramfs.cpio"),
        "-append", " ".join([*KERNEL_ARGUMENTS, "console=ttyAMA0", "net.ifnames=0", f"stage={stage}"]),
        "-serial", f"file:{scratch / 'console'}", "-device", "virtio-rng-pci",
        "-drive", f"file={system / 'disk'},format=raw,if=virtio,cache=unsafe",
        "-virtfs", f"local,mount_tag=job,path={scratch / 'job'},security_model=none",
        "-virtfs", f"local,mount_tag=modules,path={linux / 'layer/usr/lib/modules'},security_model=none,readonly=on",
    ]  # fmt: skip


def _stopped(scratch: Path) -> BuildError:
    console = (scratch / "console").read_text(errors="replace") if (scratch / "console").exists() else ""
    return BuildError(f"the arm64 guest stopped early. Its console:\n{console[-4000:]}")
