"""Reads the running kernel's build configuration, for options that cannot be tested without side effects."""

import os
import re
import zlib
from contextlib import suppress
from pathlib import Path

from meshd.core.plan.kerneloptions import OPTIONS, Option

_GZIP = 16 + zlib.MAX_WBITS


def options_absent_from_config(config: str) -> list[Option]:
    """Return the options that a kernel's .config has neither built in nor as a module."""
    enabled = {*re.findall(r"(?m)^CONFIG_(\w+)=[ym]$", config)}
    return [option for option in OPTIONS if option.name not in enabled]


def missing_kernel_options() -> list[Option]:
    """Return the missing options that have no test of their own, or [] if the configuration is unknown."""
    config = _read().decode(errors="replace")
    return (
        [each for each in options_absent_from_config(config) if not (each.nft or each.link_kind)]
        if config
        else []
    )


def _read() -> bytes:
    with suppress(OSError, zlib.error):
        return zlib.decompress(Path("/proc/config.gz").read_bytes(), _GZIP)
    with suppress(OSError):
        return Path(f"/boot/config-{os.uname().release}").read_bytes()
    return b""
