"""The demo on Debian 12's own Linux 6.1, under QEMU."""

import pytest

from tests.real.rigs.platformdemo import run_demo

pytestmark = [pytest.mark.ci, pytest.mark.emulated, pytest.mark.timeout(3600)]


def test_the_demo_passes(record_property):
    record_property("figure", run_demo("6.1", "tests.lab.forked_demo"))
