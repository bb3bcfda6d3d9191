"""The list of kernel options, against the configurations of Debian 12's kernels."""

import pytest

from meshd.system.kernel.host import buildconfig
from tests.platforms import arm64, guest

KERNELS = {f"{each.__name__} {name}": (each, name) for each in (guest, arm64) for name in each.KERNELS}


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("platform", "name"), KERNELS.values(), ids=KERNELS)
def test_debians_kernel_has_every_option(platform, name):
    assert buildconfig.options_absent_from_config((platform.kernel(name) / "config").read_text()) == []
