"""These tests cause faults, follow the advice that `meshctl` prints, and see traffic flow again.

With MESHD_RECORD=1, each test that passes also saves the evidence of its traces in tests/recorded.
"""

import json
import os
import tempfile

import pytest

from meshctl.lab.files import LAB_UID
from tests.recorded import files, recorder

PASSED = pytest.StashKey[bool]()


@pytest.fixture(scope="session", autouse=True)
def recordings():
    """The file to which the daemons append their recordings, or None if the tests do not record."""
    if os.environ.get("MESHD_RECORD") != "1":
        yield None
        return
    with tempfile.TemporaryDirectory() as folder, open(f"{folder}/traces", "a+") as file:
        for path in (folder, file.name):
            os.chown(path, LAB_UID, LAB_UID)
        os.environ[recorder.VARIABLE] = file.name
        yield file


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    if call.when == "call":
        item.stash[PASSED] = call.excinfo is None
    return (yield)


@pytest.fixture(autouse=True)
def _record(request, recordings):
    if recordings is not None:
        recordings.truncate(0)
    yield
    if recordings is not None and request.node.stash.get(PASSED, False):
        recordings.seek(0)
        if found := [json.loads(line) for line in recordings]:
            group = request.path.stem.removeprefix("test_lab_advice_")
            files.replace_test(group, request.node.name.removeprefix("test_"), found)
