"""The options with which CI selects long tests (tests/shares.py) lose no test and hide no skip."""

import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.shares import PIECE_TESTS, divide


class Item(NamedTuple):
    path: str
    number: int

    def get_closest_marker(self, name):
        return None


@pytest.mark.parametrize("count", [1, 3, 16])
def test_every_test_is_in_one_share_and_only_large_files_are_split(count):
    sizes = {"a": 1, "b": 7, "c": PIECE_TESTS, "d": 2, "large": 5 * PIECE_TESTS + 1}
    items = [Item(path, number) for path, size in sizes.items() for number in range(size)]
    shares = divide(items, count)
    assert len(shares) == count
    assert sorted(item for share in shares for item in share) == items
    split = {path for path in sizes if sum(any(item.path == path for item in share) for share in shares) > 1}
    assert split == ({"large"} if count > 1 else set())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "status", "said"),
    [
        (["--share=2/2"], 0, "1 passed, 2 deselected"),
        (["--share=3/2"], 4, "K from 1 to N"),
        (["--no-skips"], 1, "1 failed, 2 passed"),
        (["--stop-after=0"], 0, "3 skipped"),
        (["--stop-after=500"], 0, "1 passed, 2 skipped"),
    ],
)
def test_the_options_decide_what_runs_and_what_fails(tmp_path, options, status, said):
    (tmp_path / "test_a.py").write_text("def test_one(): pass")
    (tmp_path / "test_b.py").write_text(
        "import pytest\n@pytest.mark.lasts(900)\ndef test_two(): pass\ndef test_skips(): pytest.skip('no')"
    )
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "tests.shares", *options],
        cwd=tmp_path,
        env={"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == status
    assert said in done.stdout + done.stderr
