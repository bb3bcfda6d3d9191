"""Finds out which nftables options this kernel lacks (plan/kerneloptions.py)."""

import errno
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress

import structlog

from meshd.core.plan import kerneloptions
from meshd.core.plan.kerneloptions import OPTIONS, Option
from meshd.errors import KernelError
from meshd.system.kernel.firewall import nfttool
from meshd.system.kernel.netlink.own_events import OwnEvents

log = structlog.get_logger("meshd.firewall")

MODULES = "/sys/module"


class NftOptionDetector:
    """Tests options with `nft --check`, which changes no table. Methods block; use one thread at a time."""

    def __init__(self, own_events: OwnEvents) -> None:
        self._own_events = own_events
        self.missing: list[Option] = []  # of the options that have been tested
        self._present: set[Option] = set()
        self._modules: set[str] = set()  # the kernel's loaded modules at the last test

    def explain(self, error: KernelError, script: str) -> bool:
        """Test the options that a refused script uses. Return whether that found another missing one."""
        return _is_unsupported(error) and self._detect_missing_options(
            kerneloptions.options_used_by_script(script)
        )

    def probe_script_options(self, script: str) -> None:
        """Test the options that a script uses, as far as nft can run."""
        with suppress(KernelError):
            self._detect_missing_options(kerneloptions.options_used_by_script(script))

    def all_missing(self) -> list[Option]:
        """Test all options, and return the missing ones."""
        with suppress(KernelError):  # nft cannot run, which the reconciler reports
            self._detect_missing_options(option for option in OPTIONS if option.nft)
        return self.missing

    def refresh(self) -> bool:
        """Test the missing options again if a module was loaded. Return whether one has appeared."""
        before = self.missing
        if any(option.module for option in before) and (modules := loaded_modules()) != self._modules:
            with suppress(KernelError):
                self.missing = [each for each in before if not self._kernel_supports([each])]
                self._modules = modules
        return self.missing != before

    def _detect_missing_options(self, options: Iterable[Option]) -> bool:
        unknown = [each for each in options if each not in self._present and each not in self.missing]
        found = []
        if unknown and not self._kernel_supports(unknown):
            found = [each for each in unknown if not self._kernel_supports([each])]
        for option in found:
            log.info("the kernel lacks an option", option=option.text, needed_for=option.needed_for)
        self._present |= {*unknown} - {*found}
        self.missing = [*self.missing, *found]
        return bool(found)

    def _kernel_supports(self, options: Sequence[Option]) -> bool:
        try:
            nfttool.run(self._own_events, ["-c", "-f", "-"], kerneloptions.option_probe_script(options))
        except KernelError as error:
            if not _is_unsupported(error):
                raise
            return False
        return True


def _is_unsupported(error: KernelError) -> bool:
    """Return whether nft has reported one of the errors with which the kernel refuses an unknown feature."""
    return error.errno == errno.EINVAL and any(
        words in error.words for words in ("No such file or directory", "not supported", "Not supported")
    )


def loaded_modules() -> set[str]:
    """Return the names of the kernel's loaded modules."""
    try:
        return {*os.listdir(MODULES)}
    except OSError:
        return set()
