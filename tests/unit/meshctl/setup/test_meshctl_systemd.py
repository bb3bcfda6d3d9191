"""How systemd's commands fail, and how long they are waited for."""

import subprocess

import pytest

from meshctl.errors import Failed
from meshctl.setup import systemd


@pytest.mark.parametrize(
    ("answer", "what"),
    [
        ((1, "", "one\ntwo\n\n"), "/bin/unit start: one; two"),
        ((-9, "", "\n"), "/bin/unit start: exit status -9"),
        (subprocess.TimeoutExpired("unit", 120), "/bin/unit start did not finish within 120 s"),
        (PermissionError(13, "Permission denied"), "unit cannot be run: permission denied"),
    ],
)
def test_a_command_that_fails_is_one_line(programs, answer, what):
    programs.answers["/bin/unit"] = answer
    with pytest.raises(Failed) as caught:
        systemd.run_command("/bin/unit", "start", hint="again")
    assert (caught.value.what, caught.value.hint, programs.timeouts) == (what, "again", [120])


@pytest.mark.parametrize(("state", "seconds"), [("inactive", 0), ("failed", 0), ("deactivating", 15)])
def test_a_daemon_that_leaves_is_waited_for_but_not_for_ever(
    programs, booted, clock, monkeypatch, state, seconds
):
    booted.mkdir()
    monkeypatch.setattr(systemd, "time", clock)
    programs.answers["systemctl show --property=ActiveState,ExecMainStatus meshd"] = (
        0,
        f"ActiveState={state}\n",
        "",
    )
    systemd.wait_for_exit_after_leave()
    assert clock.slept == pytest.approx(seconds, rel=0.01)


def test_without_an_answer_of_systemd_no_host_has_left(programs, booted):
    systemd.wait_for_exit_after_leave()
    assert (systemd.has_left_cluster(), programs.called) == (False, [])
    booted.mkdir()
    programs.answers["systemctl"] = (1, "", "Failed to connect to bus")
    assert not systemd.has_left_cluster()
