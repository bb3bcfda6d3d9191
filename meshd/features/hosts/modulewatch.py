"""Notices when a kernel module is loaded, which may provide an option that meshd has had to do without."""

from meshd.system.agent.reconcile import Reconciler
from meshd.system.kernel.firewall.nftoptions import loaded_modules

CHECK_S = 10.0


class KernelModuleWatch:
    """Requests a comparison with the kernel, because a slow host's periodic ones are many minutes apart."""

    def __init__(self, reconciler: Reconciler) -> None:
        self._reconciler = reconciler
        self._modules = loaded_modules()

    def check(self) -> None:
        """Request the comparison if a module was loaded since the last call."""
        before = self._modules
        self._modules = loaded_modules()
        if self._modules - before:
            self._reconciler.request_full_comparison()
