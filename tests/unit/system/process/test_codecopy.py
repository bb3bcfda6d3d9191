"""Late imports get the code that was installed when the daemon started."""

import compileall
import os
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from meshd.system.process import codecopy


@pytest.fixture
def package(tmp_path, monkeypatch):
    folder = tmp_path / "product"
    (folder / "part").mkdir(parents=True)
    (folder / "__init__.py").touch()
    (folder / "part/__init__.py").write_text("from .late import VERSION")
    (folder / "part/late.py").write_text("VERSION = 1")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    yield folder
    for name in ("product", "product.part", "product.part.late"):
        sys.modules.pop(name, None)


def upgrade(package):
    (package / "part/late.py").write_text("VERSION = 20")
    (package / "added.py").touch()


@pytest.mark.parametrize("change", [upgrade, shutil.rmtree])
@pytest.mark.parametrize("compiled", [False, True])
def test_a_late_import_ignores_changes_to_the_files(package, change, compiled):
    if compiled:
        compileall.compile_dir(package, quiet=1)
    codecopy.install(["product", "not_installed"])
    change(package)
    part = import_module("product.part")
    assert (part.VERSION, part.late.__file__) == (1, str(package / "part/late.py"))
    with pytest.raises(ModuleNotFoundError):
        import_module("product.added")


def test_bytecode_of_an_earlier_version_is_not_used(package):
    compileall.compile_dir(package, quiet=1)
    upgrade(package)
    codecopy.install(["product"])
    assert import_module("product.part").VERSION == 20


@pytest.mark.parametrize("file", ["/dev/full", "/nonexistent"])
def test_the_copy_is_kept_in_memory_if_the_disk_fails(package, monkeypatch, file):
    real_open = os.open
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", lambda *_: real_open(file, os.O_RDWR))
        codecopy.install(["product"])
    upgrade(package)
    assert import_module("product.part").VERSION == 1


WITHOUT_STANDARD_LIBRARY = """
import meshd.__main__
from meshd.system.process import codecopy, imports
with imports.sparingly():
    import meshd.daemon
import os, shutil, sys
codecopy.install()
assert os.__file__.startswith(sys.argv[1])
shutil.rmtree(sys.argv[1])

import prometheus_client, pyroute2, ssl
print(ssl.create_default_context().check_hostname, "bücher".encode("idna"))
"""


@pytest.mark.slow
def test_late_imports_work_after_the_standard_library_is_deleted(tmp_path):
    library, home = Path(os.__file__).parent, tmp_path / "python"
    shutil.copytree(
        library, home / library.relative_to(sys.base_prefix), symlinks=True, copy_function=os.symlink
    )
    command = [sys.executable, "-B", "-c", WITHOUT_STANDARD_LIBRARY, home]
    done = subprocess.run(command, env={"PYTHONHOME": home}, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("True b'xn--bcher-kva'\n", "")
