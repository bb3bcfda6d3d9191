"""The evidence that was recorded for each breakage in tests/lab/advice still leads to the same verdict."""

import pytest

from tests.lab.advice.breakages import BREAKAGES
from tests.recorded import files
from tests.recorded.replay import replay


@pytest.mark.slow
@pytest.mark.parametrize("group", files.groups())
async def test_recorded_evidence_leads_to_the_recorded_verdict(group, autojump_clock):
    found = {case: await replay(recording) for case, recording in files.evidence(group).items()}
    expected = files.verdicts(group)
    assert found.keys() == expected.keys()
    for case, verdict in found.items():
        assert verdict == expected[case], case


def test_each_breakage_is_recorded():
    cases = "\n".join(files.verdicts("breakages"))
    assert [name for name in BREAKAGES if f"after_the_remedy[{name}]" not in cases] == []
