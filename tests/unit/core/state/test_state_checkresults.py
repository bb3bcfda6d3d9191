"""The results of health checks in an endpoint's record."""

from itertools import product

import pytest
from msgspec.structs import replace

from meshd.core.state.checkresults import Result, keep_results_for, result, with_results
from meshd.model import Endpoint

BLANK = Endpoint(b"n" * 16, b"h" * 16, "web1", 0, (), bytes(6), "eth0")


@pytest.mark.parametrize("results", [*product(Result, Result)])
def test_health_results_round_trip_per_family_and_older_releases_see_the_first(results):
    before = with_results(BLANK, {"web", "db"}, [Result.PASSING, Result.FAILING])
    endpoint = with_results(before, {"web"}, results)
    assert (result(endpoint, "web", 4), result(endpoint, "web", 6)) == results
    assert ("web" in endpoint.passing) == (results[0] is Result.PASSING)
    assert ("web" in endpoint.failing) == (results[0] is Result.FAILING)
    assert keep_results_for({"db"}, endpoint) == keep_results_for({"db"}, before) != BLANK
    assert keep_results_for((), endpoint) == BLANK


@pytest.mark.parametrize(("field", "expected"), [("passing", Result.PASSING), ("failing", Result.FAILING)])
def test_health_result_from_a_rolled_back_host_overrides_per_family_details(field, expected):
    endpoint = replace(with_results(BLANK, {"web"}, [Result.SLOW]), **{field: ("web",)})
    assert result(endpoint, "web", 4) is result(endpoint, "web", 6) is expected


def test_unknown_health_check_details_are_ignored():
    endpoint = replace(BLANK, passing=("web",), check_details=("web", "web passing sleepy"))
    assert result(endpoint, "web", 6) is Result.PASSING
