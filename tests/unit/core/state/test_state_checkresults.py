"""The results of health checks in an endpoint's record."""

from itertools import product

import pytest
from msgspec.structs import replace

from meshd.core.state.checkresults import (
    HealthCheckResult,
    get_check_result,
    keep_results_for,
    with_check_results,
)
from meshd.model import Endpoint

BLANK = Endpoint(b"n" * 16, b"h" * 16, "web1", 0, (), bytes(6), "eth0")


@pytest.mark.parametrize("results", [*product(HealthCheckResult, HealthCheckResult)])
def test_health_results_round_trip_per_family_and_older_releases_see_the_first(results):
    before = with_check_results(BLANK, {"web", "db"}, [HealthCheckResult.PASSING, HealthCheckResult.FAILING])
    endpoint = with_check_results(before, {"web"}, results)
    assert (get_check_result(endpoint, "web", 4), get_check_result(endpoint, "web", 6)) == results
    assert ("web" in endpoint.passing) == (results[0] is HealthCheckResult.PASSING)
    assert ("web" in endpoint.failing) == (results[0] is HealthCheckResult.FAILING)
    assert keep_results_for({"db"}, endpoint) == keep_results_for({"db"}, before) != BLANK
    assert keep_results_for((), endpoint) == BLANK


def test_unknown_health_check_details_are_ignored():
    endpoint = replace(BLANK, passing=("web",), check_details=("web", "web passing sleepy"))
    assert get_check_result(endpoint, "web", 6) is HealthCheckResult.PASSING
