"""The tutorial's length and files. tests/real/compose/test_real_tutorial.py types its commands."""

import re

import pytest

from tests.support import manual

TEXT = manual.page("docs/start/tutorial.md")
SECTIONS = manual.sections(TEXT)
STEPS_MAX = 16


@pytest.mark.parametrize(
    ("start", "machine"), [("Start with a lab", "lab"), ("Start with real hosts", "laptop")]
)
def test_map_is_reached_in_a_few_simple_steps(start: str, machine: str) -> None:
    steps = manual.steps(SECTIONS[start] + SECTIONS["Deploy the application"])
    steps += [step for step in manual.steps(SECTIONS["Open the map"]) if step.host == machine]
    count = len(steps) + 1  # the last step opens the URL in a browser
    assert [step.line for step in steps if re.search(r"[;&|`]|\$\(", step.line)] == []
    assert count <= STEPS_MAX


@pytest.mark.parametrize("name", ["compose.yaml", "placement.toml"])
def test_page_shows_the_file_that_it_deploys(name: str) -> None:
    assert manual.page(f"docs/start/shop/{name}") in manual.examples(TEXT)
