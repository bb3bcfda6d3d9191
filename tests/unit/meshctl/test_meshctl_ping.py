"""How many requests were answered, of flows of any length."""

import signal
import subprocess
from types import SimpleNamespace

import pytest

from meshctl.lab.ping import Ping, answered


def test_a_flow_longer_than_sixteen_bits_is_counted_in_full():
    shown = [number & 0xFFFF for number in range(1, 200_001)]
    assert answered(shown) == set(range(1, 200_001))


def test_what_is_lost_late_or_twice_is_told_apart_across_the_turn_of_the_numbers():
    sent = range(1, 131_200)
    came = [number for number in sent if number not in (5, 65_536, 131_000)]
    came[65_540], came[65_541] = came[65_541], came[65_540]
    came.insert(65_600, came[65_500])
    assert set(sent) - answered(number & 0xFFFF for number in came) == {5, 65_536, 131_000}


@pytest.mark.parametrize(("replies", "lost"), [((1, 2, 3), 0), ((2, 3, 4), 1), ((), 3)])
def test_requests_that_are_sent_while_replies_are_awaited_make_up_for_no_loss(monkeypatch, replies, lost):
    def ping(argv, *, stdout, **_):
        assert argv[-5:] == ["-c", "3", "-w", "1", "10.0.0.1"]
        stdout.writelines(f"64 bytes from 10.0.0.1: icmp_seq={number}\n" for number in replies)
        stdout.write("7 packets transmitted\n")
        return SimpleNamespace(wait=lambda timeout: 0)

    monkeypatch.setattr("subprocess.Popen", ping)
    found = Ping("ns", "10.0.0.1", count=3).result()
    assert (found.sent, found.lost) == (3, lost)


@pytest.mark.parametrize(
    ("before", "late", "counted"), [((1, 2), (3,), (3, 0)), ((1,), (3,), (3, 1)), ((1, 2), (), (6, 4))]
)
def test_a_flow_ends_with_its_next_reply_and_has_lost_its_last_requests_only_without_one(
    monkeypatch, before, late, counted
):
    def ping(argv, *, stdout, **_):
        def replies(numbers):
            print(
                *(f"64 bytes from 10.0.0.1: icmp_seq={number}" for number in numbers),
                sep="\n",
                file=stdout,
                flush=True,
            )

        replies(before)
        return SimpleNamespace(
            poll=lambda: replies(late) if late else 1,
            send_signal=lambda _: stdout.write("6 packets transmitted\n"),
            wait=lambda timeout: 0,
        )

    monkeypatch.setattr("subprocess.Popen", ping)
    found = Ping("ns", "10.0.0.1").result()
    assert (found.sent, found.lost) == counted


def test_a_ping_that_is_abandoned_ends(monkeypatch):
    with subprocess.Popen(["sleep", "30"]) as process:
        monkeypatch.setattr("subprocess.Popen", lambda *_, **__: process)
        Ping("ns", "10.0.0.1")
    assert process.returncode == -signal.SIGKILL
