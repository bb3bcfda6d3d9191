"""Runs the demo on another platform. Each platform has its own test file, so that they run side by side."""

import subprocess
import sys

from meshctl.lab.demo import STEPS, Demo
from tests.platforms.common import CHECKOUT
from tests.support.safety import promise

POLICY_STEP = 2 + STEPS.index(Demo.policy)  # step 1 starts the lab
PLATFORM = '. /etc/os-release; echo "$PRETTY_NAME on Linux $(uname -r)"'


def run_demo(platform: str, module: str = "meshctl.lab.demo") -> str:
    """Fail unless the demo passes. Return a line that names the distribution and the kernel."""
    script = f"{PLATFORM}; exec python -m {module}"
    command = [sys.executable, "-m", "tests.platforms", platform, "sh", "-c", script]
    with subprocess.Popen(
        command,
        cwd=CHECKOUT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        start_new_session=True,  # the kernel shares the CPU by session, and each lab daemon has its own
    ) as process:
        try:
            output = process.communicate()[0]
        finally:
            process.terminate()  # unlike a kill, this lets it stop the guest
    print(output)
    with promise("the demo's policy admits only the allowed client"):
        assert f"demo: step {POLICY_STEP} failed" not in output, output.splitlines()[-3:]
    assert process.returncode == 0, output.splitlines()[-3:]
    return next(f"the demo ran on {line}" for line in output.splitlines() if "on Linux" in line)
