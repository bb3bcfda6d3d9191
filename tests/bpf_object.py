"""Compiles the BPF programs into meshd/features/acceleration/bpf/programs.o: ``python -m tests.bpf_object``

The output is reproducible with one version of clang, so a test can compare the shipped object with its source."""

import subprocess
import sysconfig
from pathlib import Path

from meshd.features.acceleration.loader import OBJECT

CLANG, STRIP = "clang-14", "llvm-strip-14"  # Debian 12's
SOURCE = OBJECT.with_suffix(".c")


def build(output: Path, source: Path = SOURCE) -> None:
    """Compile the programs. The object keeps its BTF, which libbpf needs, but no DWARF and no absolute path."""
    kernel_headers = f"/usr/include/{sysconfig.get_config_var('MULTIARCH')}"
    flags = [
        "-target",
        "bpfel",
        "-mcpu=v3",
        "-O2",
        "-g",
        "-fdebug-compilation-dir=.",
        "-Wall",
        "-Wextra",
        "-Werror",
    ]
    command = [CLANG, *flags, "-idirafter", kernel_headers, "-c", source.name, "-o", output]
    subprocess.run(command, cwd=source.parent, check=True)
    subprocess.run([STRIP, "--strip-debug", output], check=True)
    output.chmod(0o644)


if __name__ == "__main__":
    build(OBJECT)
