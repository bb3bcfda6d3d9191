"""Skips the tests for which this process lacks the privileges, and counts them in one line of the summary.

The mark ``namespaces`` and ``require_namespaces`` ask for all that a lab needs. The mark ``root`` asks only for what
root may do in an ordinary container. Run as a program, this module fails if it would skip any test.
"""

import os
import subprocess
import sys
from functools import cache

import pytest

from meshctl.lab import privileges

REASON = "missing privilege: these tests need"


@cache
def acts_as_root() -> bool:
    """Return whether this process is root and may become another user, which a sandbox can forbid."""
    become = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "true"]
    return os.geteuid() == 0 and subprocess.run(become, capture_output=True, check=False).returncode == 0


def require_namespaces() -> None:
    """Skip the running test unless it may create and configure namespaces."""
    if missing := privileges.missing():
        # tests.platforms grants every privilege, so a skip there would hide a broken platform.
        (pytest.fail if "MESHD_PLATFORM" in os.environ else pytest.skip)(f"{REASON} {missing}")


def pytest_sessionstart():
    privileges.missing()  # caches the answer before a test patches anything, and before the workers fork


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    if item.get_closest_marker("namespaces") or (item.get_closest_marker("root") and not acts_as_root()):
        require_namespaces()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.skipped and isinstance(report.longrepr, tuple) and REASON in report.longrepr[2]:
        # pytest's summary has one line for all skips with the same location and reason.
        report.longrepr = str(item.config.rootpath / "tests"), None, report.longrepr[2]
    return report


if __name__ == "__main__" and privileges.missing():
    sys.exit(
        f"error: these tests need {privileges.missing()}, and must not be skipped; none was run\n"
        f"hint: {privileges.remedy(' '.join(sys.argv[1:]))}"
    )
