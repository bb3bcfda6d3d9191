"""Which device `meshctl capture` listens on, and what `meshctl top` makes of the kernel's counters."""

import json
import os

import pytest

from meshctl.commands import watch
from tests.support.answers import ILL, STATUS

ENDPOINTS = [{"id": f"{n}" * 32, "name": f"web{n}", "network": "blue", "host": "host2"} for n in range(8)]


@pytest.fixture(autouse=True)
def net(daemon, tmp_path, monkeypatch):
    """The host's devices."""
    daemon.answers["GET /v1/networks"] = (
        200,
        [{"name": "red", "id": "c" * 32}, {"name": "blue", "id": "b" * 32}],
    )
    monkeypatch.setattr(watch, "NET", tmp_path)
    return tmp_path


@pytest.fixture
def executed(daemon, tmp_path, monkeypatch):
    daemon.answers["GET /v1/endpoints"] = (200, ENDPOINTS)
    (tmp_path / "tcpdump").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(watch, "SBIN", str(tmp_path))
    found = []
    monkeypatch.setattr(os, "execv", lambda program, argv: found.extend([program, *argv]))
    return found


@pytest.mark.parametrize(
    ("words", "devices", "flags"),
    [
        ("blue", ["mvbbbbbbbb", "mobbbbbbbb"], "-l --"),
        (f"{'b' * 32} -w -", ["mobbbbbbbb", "mvcccccccc"], "-U -w - --"),
        ("web1 tcp port 80", ["mh11111111", "mh00000000"], "-l -- tcp port 80"),
    ],
)
def test_capture_becomes_tcpdump_on_the_device_that_has_the_packets(
    meshctl, net, executed, words, devices, flags
):
    for device in devices:
        (net / device).mkdir()
    result = meshctl("capture", *words.split())
    assert (result.stdout, result.stderr) == ("", f"note: {devices[0]}; press Ctrl-C to stop\n")
    assert executed == [f"{net}/tcpdump", f"{net}/tcpdump", "-n", "-i", devices[0], *flags.split()]


@pytest.mark.parametrize(
    ("what", "said"),
    [
        ("blue", "network blue has no device"),
        ("web0", "endpoint web0 has no device"),
        ("web1", "tcpdump is not installed"),
    ],
)
def test_capture_says_what_it_lacks(meshctl, net, executed, what, said):
    (net / "mh11111111").mkdir()
    (net / "tcpdump").unlink()
    assert meshctl("capture", what).stderr.startswith(f"error: {said}")


@pytest.fixture
def top(daemon, meshctl, net, clock, monkeypatch):
    """Run top. Each of ``looks`` has counters by an endpoint's number; Ctrl-C comes after the last."""
    daemon.answers |= {
        "GET /v1/status": (200, STATUS),
        f"GET /v1/endpoints?host={'a1' * 16}": (200, ENDPOINTS),
    }
    monkeypatch.setattr(watch, "time", clock)

    def run(looks, *flags):
        def sleep(seconds):
            if not looks:
                raise KeyboardInterrupt
            clock.slept += seconds
            for number, counters in looks.pop(0).items():
                (folder := net / f"mh{str(number) * 8}/statistics").mkdir(parents=True, exist_ok=True)
                for name, value in zip(
                    ("rx_bytes", "tx_bytes", "rx_packets", "tx_packets"), counters, strict=False
                ):
                    (folder / name).write_text(f"{value}\n")

        monkeypatch.setattr(watch.terminal, "wait_for_key", lambda key, within_s: sleep(within_s))
        sleep(0)
        return meshctl("top", *flags)

    return run


def test_rates_are_the_containers_since_the_last_look_and_the_busiest_come_first(top):
    looks = [
        {0: (10, 10, 10, 10), 1: (0, 0, 0, 0), 3: ()},  # one device is going
        {0: (30, 70, 12, 16), 1: (80, 20, 0, 0), 2: (999, 999, 9, 9)},  # and one is new
        {0: (30, 90, 12, 16), 2: (1001, 999, 9, 9)},
    ]
    result = top(looks, "-o", "json", "--times", "2")
    first, second = map(json.loads, result.stdout.splitlines())
    assert (result.exit_code, first["status"]) == (0, STATUS)
    assert first["endpoints"][1] == {
        "name": "web0", "network": "blue", "in_bytes_s": 30, "out_bytes_s": 10, "in_packets_s": 3, "out_packets_s": 1,
    }  # fmt: skip
    assert [
        [(e["name"], e["in_bytes_s"], e["out_bytes_s"]) for e in look["endpoints"]]
        for look in (first, second)
    ] == [
        [("web1", 10, 40), ("web0", 30, 10), ("web2", 0, 0)],
        [("web0", 10, 0), ("web2", 0, 1), ("web1", 0, 0)],
    ]


@pytest.mark.parametrize(
    ("bits", "shown"),
    [(999, "999 bit/s"), (1000, "1 kbit/s"), (999_600, "1 Mbit/s"), (1_234_567, "1.23 Mbit/s"),
     (9996 * 10**8, "1000 Gbit/s"), (1234 * 10**9, "1234 Gbit/s")],
)  # fmt: skip
def test_people_see_bits_a_second_until_ctrl_c(top, bits, shown):
    result = top([{0: (0, 0, 0, 0)}, {0: (5, bits, 16, 24)}], "--every", "8")
    assert (result.exit_code, [" ".join(line.split()) for line in result.stdout.splitlines()]) == (130, [
        "host1: 2 hosts alive, 0 failed; kernel in sync; daemon 0 ms late, at worst 32",
        "",
        "ENDPOINT NETWORK IN OUT PACKETS/S IN PACKETS/S OUT",
        f"web0 blue {shown} 5 bit/s 3 2",
    ])  # fmt: skip


@pytest.mark.parametrize(("lines", "rows"), [(11, 7), (6, 5)])
def test_a_terminal_is_cleared_and_gets_the_rows_that_fit(top, daemon, on_terminal, monkeypatch, lines, rows):
    monkeypatch.setenv("LINES", str(lines))
    daemon.answers["GET /v1/status"] = (200, ILL)
    shown = top([dict.fromkeys(range(8), (0, 0, 0, 0)), {}]).stdout
    assert shown.startswith("\x1b[H\x1b[Jhost1: 2 hosts alive, 7 failed; kernel 2 missing, 1 stale; ")
    assert shown.count("web") == rows


def test_a_device_that_goes_hides_none_after_it(top, monkeypatch, net):
    glob = type(net).glob
    monkeypatch.setattr(type(net), "glob", lambda *args: sorted(glob(*args)))
    assert "web1" in top([{0: (), 1: (0, 0, 0, 0)}, {}]).stdout


def test_the_busiest_is_so_in_both_directions_together(top):
    looks = [dict.fromkeys(range(3), (0, 0, 0, 0)), {0: (5, 0, 9, 9), 1: (0, 6, 0, 0), 2: (4, 4, 0, 0)}]
    assert [line.split()[0] for line in top(looks).stdout.splitlines()[3:]] == ["web2", "web1", "web0"]


def test_the_callers_own_tcpdump_goes_before_the_systems(meshctl, net, executed):
    (net / "mh11111111").mkdir()
    (net / "bin").mkdir()
    (net / "bin/tcpdump").touch(0o755)
    meshctl("capture", "web1")
    assert executed[0] == f"{net}/bin/tcpdump"


def test_q_ends_top(daemon, meshctl, monkeypatch):
    monkeypatch.setattr(watch.terminal, "wait_for_key", lambda key, within_s: key == "q")
    assert meshctl("top").exit_code == 0


def test_capture_takes_the_replica_on_this_host(daemon, meshctl, net, executed):
    daemon.answers["GET /v1/endpoints"] = (200, [{**each, "name": "web"} for each in ENDPOINTS])
    (net / "mh33333333").mkdir()
    meshctl("capture", "web")
    assert "mh33333333" in executed
