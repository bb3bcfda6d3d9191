"""The options that all lists have, shown at `endpoint ls`."""

import json

import pytest

from meshctl import client, terminal

WEB = {
    "id": "a1" * 16,
    "name": "web10",
    "network": "blue",
    "host": "host1",
    "ips": ["10.1.0.2/20"],
    "state": "up",
}
DB = {
    "id": "b2" * 16,
    "name": "db",
    "network": "blue",
    "host": "host10",
    "ips": ["10.1.0.10/20", "fd00::9/64"],
    "state": "stale",
}
WEB2 = {**WEB, "id": "c3" * 16, "name": "web2", "network": "red"}


@pytest.fixture
def listed(daemon, meshctl):
    """Run `endpoint ls` with options; return what it printed."""

    def run(*options):
        daemon.answers["GET /v1/endpoints"] = (200, [WEB, DB, WEB2])
        result = meshctl("endpoint", "ls", *options)
        assert (result.exit_code, result.stderr) == (0, "")
        return result.stdout

    return run


@pytest.mark.parametrize(
    "options",
    ["", "-q", "-o wide", "-o json", "--format json", "--format {{.MAC}}", "--filter mac=m1", "--sort -mac"],
)
def test_a_long_list_is_shown_as_a_short_one_is(daemon, meshctl, monkeypatch, options):
    daemon.answers["GET /v1/endpoints"] = (200, [{**WEB, "mac": "m1"}, {**DB, "mac": "m2"}])
    short = meshctl("endpoint", "ls", *options.split())
    monkeypatch.setattr(client, "LONG_BYTES", 0)
    assert short.exit_code == 0
    assert meshctl("endpoint", "ls", *options.split()).stdout == short.stdout


@pytest.mark.parametrize(
    "options, names",
    [
        ([], ["web10", "db", "web2"]),
        (["--filter", "name=web"], ["web10", "web2"]),
        (["--filter", "name=^web2$"], ["web2"]),
        (["--filter", "NAME=("], []),
        (["--filter", "name=b1"], ["web10"]),
        (["--filter", "name=web(?=2)"], ["web2"]),
        (["--filter", "network="], []),
        (["--filter", "id=b2b2"], ["db"]),
        (["--filter", "host=host1"], ["web10", "web2"]),
        (["--filter", "ips=fd00::9"], ["db"]),
        (["--filter", "name=web", "--filter", "name=db", "--filter", "network=blue"], ["web10", "db"]),
        (["--sort", "name"], ["db", "web2", "web10"]),
        (["--sort", "-ips"], ["db", "web10", "web2"]),
    ],
)
def test_rows_are_chosen_and_sorted_by_columns_also_in_json(listed, options, names):
    assert listed(*options, "--format", "{{.Name}}").split() == names
    assert [each["name"] for each in json.loads(listed(*options, "-o", "json"))] == names


def test_quiet_prints_what_other_commands_take(listed):
    assert listed("-q").split() == [WEB["id"], DB["id"], WEB2["id"]]


@pytest.mark.parametrize(
    "template, lines",
    [
        (r"{{.Name}}\t{{ .ips }}!", ["web10\t10.1.0.2!", "db\t10.1.0.10,fd00::9!", "web2\t10.1.0.2!"]),
        (r"table {{.Name}}\t{{.State}}", ["NAME   STATE", "web10  up", "db     stale", "web2   up"]),
        (r"tables\n{{.Name}}", ["tables", "web10", "tables", "db", "tables", "web2"]),
        ("", ["", "", ""]),
        ("json", [json.dumps([WEB, DB, WEB2])]),
    ],
)
def test_templates_are_docker_s_simplest(listed, template, lines):
    assert listed("--format", template).splitlines() == lines


@pytest.mark.parametrize(
    "options",
    [["--filter", "name"], ["--filter", "nam=web"], ["--sort", "nam"], ["--format", "{{.Nam}}"], ["--format", "{{json .}}"],
     ["--format", "{{.Name}} {{json .}}"], ["-q", "-o", "json"], ["-q", "--format", "{{.Name}}"], ["-q", "--format", "json"],
     ["-o", "json", "--format", "{{.Name}}"], ["-q", "--format", ""]],
)  # fmt: skip
def test_what_cannot_be_met_is_wrong_usage_before_anything_is_asked(daemon, meshctl, options):
    result = meshctl("endpoint", "ls", *options)
    assert (result.exit_code, result.stdout, daemon.asked()) == (2, "", [])


def test_on_a_terminal_a_table_fits_and_has_colours_unless_nobody_wants_them(listed, monkeypatch):
    monkeypatch.setattr(terminal, "is_terminal", lambda _stream: True)
    monkeypatch.setenv("COLUMNS", "40")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    assert "db     blue     host10  10.1.0.10,..  \x1b[33mstale\x1b[0m" in listed()
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b" not in listed()
    assert DB["id"] in listed("-o", "wide")


@pytest.mark.parametrize(
    ("command", "path", "keys"),
    [("members", "members", ["name"]), ("network ls", "networks", ["name"]), ("dns ls", "dns", ["name"]),
     ("config", "settings", ["value"]), ("endpoint ls", "endpoints", ["name", "network", "host"])],
)  # fmt: skip
def test_every_list_cuts_long_names_to_the_terminal_unless_it_is_wide(
    daemon, meshctl, on_terminal, command, path, keys
):
    daemon.answers[f"GET /v1/{path}"] = (200, [dict.fromkeys(keys, "x" * 90)])
    assert 77 < max(map(len, meshctl(*command.split()).stdout.splitlines())) <= 80
    assert meshctl(*command.split(), "-o", "wide").stdout.count("x" * 90) == len(keys)


def test_no_terminal_obeys_a_name_in_a_template(daemon, meshctl):
    daemon.answers["GET /v1/networks"] = (200, [{"name": "a\x1b\tb"}])
    assert meshctl("network", "ls", "-q").stdout == "a\\x1b\\tb\n"
