"""The shipped BPF object."""

import shutil

import pytest

from meshd.features.acceleration import loader
from tests import bpf_object


@pytest.mark.long
@pytest.mark.ci
def test_the_shipped_object_matches_its_source(tmp_path):
    if not (shutil.which(bpf_object.CLANG) and shutil.which(bpf_object.STRIP)):
        pytest.skip("needs Debian 12's clang-14, llvm-14 and libbpf-dev")
    bpf_object.build(tmp_path / "programs.o")
    same = (tmp_path / "programs.o").read_bytes() == loader.OBJECT.read_bytes()
    assert same, "programs.o is out of date; run `make bpf`"
