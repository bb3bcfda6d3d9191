"""Why `meshctl cni install` may fail. What it installs: tests/unit/meshcni/test_meshcni_plugin.py."""

from types import SimpleNamespace

import pytest

from meshctl.commands import cni
from meshctl.errors import Failed


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (FileNotFoundError(), "the CNI executable needs /usr/bin/python3, which does not exist"),
        ((1, "", "SyntaxError"), "/usr/bin/python3 cannot run the CNI executable: SyntaxError"),
        ((0, "", ""), "{}/meshd cannot be written: file exists; nothing was changed"),
    ],
)
def test_it_needs_the_systems_python_and_a_folder(meshctl, programs, tmp_path, answer, said):
    (file := tmp_path / "file").touch()
    programs.answers["/usr/bin/python3 -IS"] = answer
    assert meshctl("cni", "install", "--dir", str(file)).stderr.startswith(f"error: {said.format(file)}\n")


@pytest.mark.parametrize("found", [None, SimpleNamespace(origin=None), SimpleNamespace(origin="/")])
def test_it_needs_the_plugins_text(monkeypatch, found):
    monkeypatch.setattr("importlib.util.find_spec", lambda _: found)
    with pytest.raises(Failed, match="not installed beside meshctl"):
        cni.plugin_source_path()
