"""Which folders stand between another user and a tree."""

import tempfile
from pathlib import Path

from meshctl.setup import closed


def test_each_outermost_closed_folder_is_named_once_with_the_trees_in_it():
    with tempfile.TemporaryDirectory(dir="/tmp") as made:  # pytest's own folders are closed
        top = Path(made).resolve()
        trees = [top / name for name in ("a/inner/one", "b/two", "a/three", "passable/four")]
        for tree in trees:
            tree.mkdir(parents=True)
        (top / "link").symlink_to(trees[0])
        for name, mode in {"": 0o755, "a": 0o754, "a/inner": 0o700, "b": 0o750, "passable": 0o711}.items():
            (top / name).chmod(mode)
        words = [word.removeprefix(f"{top}/") for word in closed.words([*trees, top / "link"])]
        assert words == ["a", "a/inner/one", "a/three", "/", "b", "b/two", "/"]
        assert [*map(closed.reachable, [*trees, top / "b"])] == [False, False, False, True, False]
