"""Which folders stand between another user and a tree."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from meshctl.setup import private_paths


def test_each_outermost_closed_folder_is_named_once_with_the_trees_in_it():
    with tempfile.TemporaryDirectory(dir="/tmp") as made:  # pytest's own folders are closed
        top = Path(made).resolve()
        trees = [top / name for name in ("a/inner/one", "b/two", "a/three", "passable/four")]
        for tree in trees:
            tree.mkdir(parents=True)
        (top / "link").symlink_to(trees[0])
        for name, mode in {"": 0o755, "a": 0o754, "a/inner": 0o700, "b": 0o750, "passable": 0o711}.items():
            (top / name).chmod(mode)
        words = [
            word.removeprefix(f"{top}/") for word in private_paths.script_arguments([*trees, top / "link"])
        ]
        assert words == ["a", "a/inner/one", "a/three", "/", "b", "b/two", "/"]
        assert [*map(private_paths.is_world_readable, [*trees, top / "b"])] == [
            False,
            False,
            False,
            True,
            False,
        ]


@pytest.mark.namespaces
def test_of_a_closed_folder_only_the_needed_trees_are_shown(tmp_path):
    for name in ("a/one/file", "a/two/file", "a/secret", "b/deep/three/file"):
        (tmp_path / name).mkdir(parents=True)
    words = [tmp_path / word for word in ("a", "a/one", "a/two", "/", "b", "b/deep/three", "/")]
    script = f'{private_paths.SHOW}\npwd; cd "$1"; echo a/* a/*/* b/*/*/*; stat -c %a a'
    command = [
        "unshare",
        "--mount",
        "--propagation",
        "private",
        "sh",
        "-euc",
        script,
        "sh",
        *words,
        "--",
        tmp_path,
    ]
    shown = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert shown == "/\na/one a/two a/one/file a/two/file b/deep/three/file\n755\n"


@pytest.mark.parametrize(("mode", "reachable"), [(0o704, True), (0o701, True), (0o772, False)])
def test_others_reach_a_file_that_they_may_read_or_run(mode, reachable):
    with tempfile.NamedTemporaryFile(dir="/tmp") as file:
        os.chmod(file.name, mode)
        assert private_paths.is_world_readable(Path(file.name)) is reachable
