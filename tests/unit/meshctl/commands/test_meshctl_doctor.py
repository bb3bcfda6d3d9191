"""How `meshctl doctor` shows findings, and what `meshctl report` packs."""

import json
import subprocess
import tarfile

import pytest

FAIL = {"host": "host2", "state": "fail", "check": "disk", "detail": "full", "remedy": "df -h"}
WARN = {"host": "host1", "state": "warn", "check": "mtu", "detail": "small", "remedy": ""}


@pytest.mark.parametrize(
    ("flags", "query", "found", "status", "lines"),
    [
        ([], "all=0", [FAIL, WARN], 1, ["STATE  CHECK  DETAIL", "fail   disk   full", "    run: df -h", "warn   mtu    small"]),
        (["--host", "host1"], "host=host1&all=0", [WARN], 0, ["STATE  CHECK  DETAIL", "warn   mtu    small"]),
        (["--all", "-o", "wide"], "all=1", [WARN, FAIL], 1,
         ["HOST   STATE  CHECK  DETAIL", "host1  warn   mtu    small", "host2  fail   disk   full", "    run: df -h"]),
    ],
)  # fmt: skip
def test_each_finding_has_its_remedy_and_only_a_failure_is_status_1(
    daemon, meshctl, flags, query, found, status, lines
):
    daemon.answers[f"GET /v1/doctor?{query}"] = (200, found)
    result = meshctl("doctor", *flags)
    assert (result.exit_code, result.stdout.splitlines()) == (status, lines)
    assert json.loads(meshctl("doctor", *flags, "--json").stdout) == found


def test_on_a_terminal_findings_have_colours(daemon, meshctl, on_terminal):
    daemon.answers["GET /v1/doctor"] = (200, [FAIL, WARN])
    assert meshctl("doctor").stdout.splitlines()[1::2] == [
        "\x1b[31mfail\x1b[0m   disk   full",
        "\x1b[33mwarn\x1b[0m   mtu    small",
    ]


def test_a_report_has_what_daemons_and_programs_say_and_all_of_it_in_one_folder(
    daemon, meshctl, programs, tmp_path
):
    daemon.answers |= {
        "GET /v1/report?all=1": (200, {"host1": {"state.json": "ü"}, "..": {"../a/b.": "odd"}}),
        "GET /v1/status": (200, {"host": {"name": "host1"}}),
    }
    programs.answers = {
        "journalctl --unit=meshd --lines=5000 --output=short-iso --no-pager": FileNotFoundError("no journal"),
        "ip -s -d link": (1, "some ", "and an error"),
        "ip address": (0, "addresses", ""),
        "ip route show table all": (0, "four", ""),
        "ip -6 route show table all": (0, "six", ""),
        "ip rule": subprocess.TimeoutExpired("ip", 10),
    }
    file = tmp_path / "report.tgz"
    said = json.loads(meshctl("-o", "json", "report", str(file), "--all").stdout)
    assert said == {"file": str(file), "bytes": file.stat().st_size, "hosts": ["..", "host1"]}
    assert programs.timeouts == [10] * 6
    with tarfile.open(file, "r:gz") as archive:
        assert {(entry.mode, entry.mtime > 0) for entry in archive} == {(0o644, True)}
        assert [(entry.name, archive.extractfile(entry).read().decode()) for entry in archive] == [
            ("meshd-report/_/_a_b", "odd"),
            ("meshd-report/host1/addresses.txt", "addresses"),
            ("meshd-report/host1/journal.txt", "no journal\n"),
            ("meshd-report/host1/links.txt", "some and an error"),
            ("meshd-report/host1/routes.txt", "four"),
            ("meshd-report/host1/routes6.txt", "six"),
            ("meshd-report/host1/rules.txt", "Command 'ip' timed out after 10 seconds\n"),
            ("meshd-report/host1/state.json", "ü"),
        ]


def test_a_report_says_where_it_is_or_why_it_is_not(daemon, meshctl, programs, tmp_path):
    daemon.answers |= {
        "GET /v1/report?all=0": (200, {}),
        "GET /v1/status": (200, {"host": {"name": "host1"}}),
    }
    assert meshctl("report", f"{tmp_path}/a").stdout == f"wrote {tmp_path}/a: 1 KiB, from host1\n"
    assert (
        meshctl("report", f"{tmp_path}/a/b").stderr
        == f"error: {tmp_path}/a/b cannot be written: not a directory\n"
    )


def test_of_all_hosts_failures_come_first_and_passed_checks_are_counted(daemon, meshctl):
    passed = [{**WARN, "state": "ok", "host": f"host{number}"} for number in (1, 2, 3)]
    daemon.answers["GET /v1/doctor"] = (200, [*passed, WARN, FAIL])
    lines = meshctl("doctor", "--all").stdout.splitlines()
    assert [line.split()[1] for line in lines[:-1]] == ["STATE", "fail", "df", "warn"]
    assert lines[-1].startswith("3 of 5 checks passed on 3 hosts")
