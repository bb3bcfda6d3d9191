"""The demo on Debian 13."""

import pytest

from tests.real.rigs.platformdemo import run_demo

pytestmark = [pytest.mark.ci, pytest.mark.timeout(3600)]


def test_the_demo_passes(record_property):
    record_property("figure", run_demo("debian13"))
