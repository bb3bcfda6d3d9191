"""Active alarms: their events, their effect on allocation, and the commands in their remedies."""

import shlex

import pytest

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.system.agent.alarms import ActiveAlarms

DISK = AlarmKind("disk")
LOST = AlarmKind("lost", stops_allocation=True, doubts_state=True)
FOUND = AlarmKind("found", ends=LOST)
WAITING = AlarmKind("waiting", stops_allocation=True)
TWICE = AlarmKind("twice", conflict=True)


@pytest.fixture
def events():
    return []


@pytest.fixture
def alarms(events):
    return ActiveAlarms(lambda kind, **fields: events.append({"kind": kind, **fields}))


def test_an_alarm_is_published_once_for_each_text(alarms, events):
    for summary in "aab":
        alarms.report(DISK(summary))
    assert events == [{"kind": "alarm", "alarm": "disk", "text": text} for text in "ab"]
    assert alarms == {"disk": "b"}
    alarms.update(DISK, None)
    assert alarms == {}


def test_alarms_of_one_kind_are_kept_apart_by_subject_and_share_the_code(alarms, events):
    for subject in "xy":
        alarms.report(TWICE("given twice", subject=subject))
    assert events == [{"kind": "conflict", "alarm": "twice", "text": "given twice"}] * 2
    alarms.clear(TWICE, "x")
    assert [alarms.is_active(TWICE, subject) for subject in "xy"] == [False, True]


def test_allocation_resumes_when_the_last_reason_has_ended(alarms):
    alarms.suspend_allocation("leaving")
    for alarm in (DISK("full"), LOST("lost"), WAITING("waiting")):
        alarms.report(alarm)
    assert alarms.allocation_stop_reason == "leaving"
    alarms.resume_allocation()
    assert (alarms.allocation_stop_reason, alarms.state_in_doubt) == ("lost", True)
    alarms.report(FOUND("all is back"))
    assert (alarms.allocation_stop_reason, alarms.state_in_doubt) == ("waiting", False)
    alarms.clear(WAITING)
    assert (alarms.allocation_stop_reason, [*alarms]) == ("", ["disk"])


def test_the_text_has_the_summary_the_hint_and_the_remedy():
    assert DISK("full", "delete files").text == "full; delete files"
    assert DISK("full", remedy="df").text == "full; run: df"
    assert DISK("full", "see where", remedy="df").text == "full; see where: df"


@pytest.mark.parametrize("name", ["host2", "my host", "a;b", "$(x)", "it's", "-x"])
def test_a_name_is_one_argument_of_the_forget_command(name):
    words = [word for word in shlex.split(shell.forget_host_command(name)) if word != "--"]
    assert sorted(words) == sorted(["meshctl", "forget", name, "--fenced"])
