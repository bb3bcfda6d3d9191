"""The version that a build gets."""

import os
import re
import runpy
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import meshctl
import meshd
from meshcni import plugin
from tests.support import releases

ROOT = Path(__file__).parents[2]
current = runpy.run_path(str(ROOT / "systemd/version/number.py"))["current"]


def git(root, *arguments):
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.com")
    subprocess.run(["git", *identity, "-C", root, *arguments], check=True, capture_output=True)


def sources(root, stated):
    (root / "meshd").mkdir(parents=True)
    (root / "meshd/__init__.py").write_text(f'__version__ = "{stated}"\n')
    return root


def test_the_three_programs_state_the_same_version():
    assert meshd.__version__ == meshctl.__version__ == plugin.__version__


def test_each_commit_raises_the_version_and_a_shallow_clone_gets_a_warning(tmp_path, capsys):
    root = sources(tmp_path / "full", "0.7.0")
    git(root, "init")
    git(root, "add", ".")
    for count in (1, 2):
        git(root, "commit", "--allow-empty", "-m", "A change")
        assert current(root) == f"0.7.{count}"
    git(tmp_path, "clone", "--depth=1", root.as_uri(), "shallow")
    assert current(tmp_path / "shallow") == "0.7.0"
    assert "build from a full clone" in capsys.readouterr().err


def test_a_source_distribution_keeps_its_number(tmp_path, capsys):
    assert current(sources(tmp_path, "0.7.41")) == "0.7.41"
    assert not capsys.readouterr().err


@pytest.mark.parametrize("release", releases.ALL)
def test_release_table_gives_the_version_that_its_commit_builds(release):
    commit = releases.COMMITS[release]
    source = releases.git("show", f"{commit}:meshd/__init__.py").decode()
    (series,) = re.findall(r'__version__ = "(.*)\.0"', source)
    number = 0 if series == "0.1" else int(releases.git("rev-list", "--count", commit))
    assert release.split()[0] == f"{series}.{number}"


def test_no_test_spells_out_the_commit_of_a_release():
    hashes = re.compile("|".join(commit[:7] for commit in releases.COMMITS.values()))
    assert [path.name for path in ROOT.glob("tests/**/*.py") if hashes.search(path.read_text())] == []


@pytest.mark.long
def test_the_programs_in_a_wheel_have_its_version(tmp_path):
    settings = {"MESHD_VERSION": "0.7.41", "PIP_CONSTRAINT": str(ROOT / ".ci/constraints.txt")}
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    subprocess.run([*pip, "wheel", "--no-deps", "-w", tmp_path, ROOT], check=True, env=os.environ | settings)
    with zipfile.ZipFile(tmp_path / "meshd_network-0.7.41-py3-none-any.whl") as wheel:
        for name in ("meshd/__init__.py", "meshctl/__init__.py", "meshcni/plugin.py"):
            assert b'\n__version__ = "0.7.41"' in wheel.read(name)
