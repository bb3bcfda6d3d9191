"""Downloads and unpacks Debian 12's kernels for the guests."""

import lzma
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from tests.platforms.common import apt_source, call

UNUSED_MODULES = ("sound", "drivers/gpu", "drivers/media", "drivers/net/wireless")

NICS = {"virtio_net": "virtio-net-pci", "e1000": "e1000"}
"""Driver -> QEMU's device. For each driver in MESHD_GUEST_NICS, the guest has two NICs that a cable connects."""


def fetch_kernel(metapackage: str, architecture: str, boot_modules: Sequence[str], folder: Path) -> None:
    """Unpack a kernel into ``folder``: vmlinuz, config, and layer/ with the modules and a native modprobe."""
    apt, unpacked, layer = folder / "apt", folder / "unpacked", folder / "layer"
    (apt / "lists" / "partial").mkdir(parents=True)
    (apt / "sources.list").write_text(f"{apt_source('bookworm')}\n{apt_source('bookworm', '-security')}\n")
    settings = {
        "Dir::Etc::SourceList": apt / "sources.list",
        "Dir::Etc::SourceParts": "-",
        "Dir::State::Lists": apt / "lists",
        "Dir::State::Status": os.devnull,
        "Dir::Cache": apt,
        "APT::Sandbox::User": "root",
        "APT::Architectures::": architecture,
    }
    private = [f"--option={key}={value}" for key, value in settings.items()]
    call("apt-get", *private, "update", "--error-on=any")
    depends = call("apt-cache", *private, "depends", f"{metapackage}:{architecture}").split()
    package = depends[depends.index("Depends:") + 1]
    version = package.removeprefix("linux-image-").partition(":")[0]
    call("apt-get", *private, "download", package, "kmod", cwd=apt)
    for archive in apt.glob("*.deb"):
        call("dpkg-deb", "--extract", archive, unpacked)

    (unpacked / "boot" / f"vmlinuz-{version}").rename(folder / "vmlinuz")
    (unpacked / "boot" / f"config-{version}").rename(folder / "config")
    modules = layer / "usr/lib/modules" / version
    modules.parent.mkdir(parents=True)
    next(unpacked.glob(f"**/lib/modules/{version}")).rename(modules)
    for tree in UNUSED_MODULES:
        shutil.rmtree(modules / "kernel" / tree)
    for driver in list((modules / "kernel/drivers/net/ethernet").rglob("*.ko*")):
        if driver.name.partition(".")[0] not in NICS:
            driver.unlink()
    tools = layer / "usr/sbin"
    tools.mkdir()
    (unpacked / "bin/kmod").rename(tools / "modprobe")
    for name in ("depmod", "lsmod", "modinfo", "rmmod"):
        (tools / name).symlink_to("modprobe")
    call(tools / "depmod", "--basedir", layer / "usr", version)
    call("chmod", "-R", "a+rX", layer)

    copy_modules(folder, boot_modules, folder / "boot-modules")
    shutil.rmtree(apt)
    shutil.rmtree(unpacked)


def copy_modules(kernel: Path, modules: Sequence[str], folder: Path) -> None:
    """Copy modules and their dependencies into a new folder. Load them in the order of their new names."""
    folder.mkdir()
    usr = kernel / "layer/usr"
    (version,) = (usr / "lib/modules").iterdir()
    where = ("--dirname", usr, "--set-version", version.name)
    steps = call(usr / "sbin/modprobe", *where, "--show-depends", "--all", *modules).splitlines()
    files = dict.fromkeys(Path(step.split()[1]) for step in steps if step.startswith("insmod "))
    for number, file in enumerate(files):
        code = lzma.decompress(file.read_bytes()) if file.suffix == ".xz" else file.read_bytes()
        (folder / f"{number:02}.ko").write_bytes(code)
