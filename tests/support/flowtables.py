"""Some kernels that run the tests have no flowtables. Debian's have them."""

import os
import subprocess

import pytest

_TRIAL = "table inet trial { flowtable quick { hook ingress priority 0; devices = { lo }; }; }"


def skip_without_flowtables() -> None:
    """Skip the test if the kernel lacks flowtables, except in a guest."""
    in_guest = os.environ.get("MESHD_PLATFORM", "")[:1].isdigit()
    if subprocess.run(["unshare", "--net", "nft", _TRIAL], check=in_guest).returncode:
        pytest.skip("needs a kernel with flowtables")
