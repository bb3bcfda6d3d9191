"""meshctl's child processes."""

import subprocess

import pytest

from meshctl import children


@pytest.mark.slow
def test_a_child_finds_modules_that_only_its_parent_has_on_the_path(tmp_path, monkeypatch):
    for folder in ("bundled", "current"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "survey.py").write_text(f"import sys; print('{folder}', sys.argv[1])")
    monkeypatch.syspath_prepend(tmp_path / "bundled")
    assert (
        subprocess.check_output(children.module_command_line("survey", "a=b"), cwd=tmp_path / "current")
        == b"bundled a=b\n"
    )
