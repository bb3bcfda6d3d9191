import pytest

from meshd.features.guests.monitor import Observation, Verdict

FINE, DOUBTED, WRONG = Verdict


@pytest.mark.parametrize(
    ("counters", "verdicts"),
    [
        pytest.param([(5, 9), (5, 9), (5, 0), (5, 0)], [FINE] * 4, id="idle, with refusals from before"),
        pytest.param([(6, 10), (7, 11)], [FINE, FINE], id="some frames are refused"),
        pytest.param([(6, 9), (6, 10)], [DOUBTED, FINE], id="tries an old address first"),
        pytest.param(
            [(6, 9), (6, 9), (6, 0), (6, 1)], [DOUBTED, WRONG, WRONG, FINE], id="gives up, then mended"
        ),
        pytest.param([(0, 0), (0, 0)], [FINE, FINE], id="the counters were reset"),
    ],
)
def test_guest_is_wrong_only_while_it_is_refused_and_not_heard(counters, verdicts):
    observed = Observation(refused=5, heard=9)
    found = [(observed := observed.followed_by(*each)).verdict for each in counters]
    assert found == verdicts
