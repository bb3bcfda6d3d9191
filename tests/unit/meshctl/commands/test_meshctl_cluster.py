"""What the commands that ask and print do with an answer: JSON untouched, tables for people, diff's exit status."""

import json

import pytest

from meshctl import __version__
from tests.support.answers import HOST1

HOST2 = {**HOST1, "id": "b2" * 16, "name": "host2", "address": "2001:db8::2", "self": False, "degraded": True,
         "restarting": True, "state": "suspect", "rtt_ms": 0.26, "last_seen_s": 1.25}  # fmt: skip
FINDING = {"object": "fdb", "what": "02:00:00:00:00:01 dev mv1", "why": "host2 says so"}


@pytest.mark.parametrize(
    "command, path, document",
    [
        (["members"], "members", [HOST1, HOST2]),
        (["status"], "status", {"ready": False, "new-field": 1}),
        (["diff"], "diff", {"in_sync": True, "missing": [], "stale": [], "foreign": []}),
        (["network", "ls"], "networks", [{"name": "blue", "new-field": [1]}]),
        (["network", "inspect", "blue"], "networks/blue", {"name": "blue", "blocks": []}),
        (["endpoint", "ls"], "endpoints", []),
    ],
)
@pytest.mark.parametrize("before", [True, False])
def test_json_is_the_daemon_s_document_in_one_line(daemon, meshctl, command, path, document, before):
    daemon.answers[f"GET /v1/{path}"] = (200, document)
    result = meshctl(*(["-o", "json", *command] if before else [*command, "-o", "json"]))
    assert (result.exit_code, result.stderr) == (0, "")
    assert result.stdout.count("\n") == 1
    assert json.loads(result.stdout) == document


def test_members_are_a_table_with_what_is_unusual_in_notes(daemon, meshctl):
    daemon.answers["GET /v1/members"] = (200, [HOST1, HOST2])
    assert meshctl("members").stdout.splitlines() == [
        "NAME   ADDRESS             STATE    VERSION  NOTES",
        "host1  192.0.2.1:7947      alive    0.1.0    self",
        "host2  [2001:db8::2]:7947  suspect  0.1.0    degraded,restarting",
    ]
    assert meshctl("members", "-o", "wide").stdout.splitlines()[::2] == [
        "NAME   ID                                ADDRESS             STATE    RTT     SEEN   VERSION  NOTES",
        f"host2  {'b2' * 16}  [2001:db8::2]:7947  suspect  0.3 ms  1.2 s  0.1.0    degraded,restarting",
    ]


@pytest.mark.parametrize(
    "fields, notes",
    [
        ({"path": "direct"}, "-"),
        ({"path": "nat", "behind_nat": True, "public_address": "192.0.2.9"}, "behind-nat at 192.0.2.9"),
        ({"path": "lan", "behind_nat": True}, "behind-nat,same-lan"),
        ({"path": "relay", "via": "host3"}, "relayed via host3"),
        ({"path": "relay", "via": "host3", "path_reason": "it broke"}, "relayed via host3 because it broke"),
        (
            {"path": "nat", "behind_nat": True, "path_reason": "it works"},
            "behind-nat,direct because it works",
        ),
        ({"path": "none"}, "no-path"),
        ({"relays_for": ["a", "b"]}, "relays for a b"),
        ({"relays_for": [*"abcd"]}, "relays for 4 hosts"),
    ],
)
def test_members_notes_describe_nat_and_relays(daemon, meshctl, fields, notes):
    daemon.answers["GET /v1/members"] = (200, [{**HOST1, "self": False, **fields}])
    assert meshctl("members").stdout.splitlines()[1].split(None, 4)[4] == notes


def test_members_that_are_gone_are_shown_on_request(daemon, meshctl):
    daemon.answers["GET /v1/members"] = (200, [HOST1, {**HOST2, "state": "left", "gone": True}])
    assert [each["name"] for each in json.loads(meshctl("-o", "json", "members").stdout)] == ["host1"]
    assert "host2" not in meshctl("members").stdout
    assert " left " in meshctl("members", "--all").stdout
    assert len(json.loads(meshctl("-o", "json", "members", "--all").stdout)) == 2


def test_a_name_with_control_characters_is_shown_escaped(daemon, meshctl):
    daemon.answers["GET /v1/members"] = (200, [{**HOST1, "name": "\x1b]0;owned\x07"}])
    assert "\\x1b]0;owned\\x07" in meshctl("members").stdout


@pytest.mark.parametrize(
    "missing, stale, foreign, status",
    [
        ([], [], [], 0),
        ([], [], [FINDING], 0),
        ([FINDING], [], [], 1),
        ([], [FINDING], [], 1),
        ([FINDING],) * 3 + (1,),
    ],
)
@pytest.mark.parametrize("output", ["table", "json"])
def test_diff_fails_for_what_is_missing_or_stale_alone(
    daemon, meshctl, missing, stale, foreign, status, output
):
    document = {"in_sync": not missing + stale, "missing": missing, "stale": stale, "foreign": foreign}
    daemon.answers["GET /v1/diff"] = (200, document)
    result = meshctl("-o", output, "diff")
    assert (result.exit_code, result.stderr) == (status, "")
    if output == "json":
        assert json.loads(result.stdout) == document


def test_diff_lists_every_finding_and_its_kind(daemon, meshctl):
    daemon.answers["GET /v1/diff"] = (200, {"missing": [FINDING], "stale": [], "foreign": [FINDING]})
    head, first, second = meshctl("diff").stdout.splitlines()
    assert head.split() == ["STATE", "OBJECT", "WHAT", "WHY"]
    assert first == "missing  fdb     02:00:00:00:00:01 dev mv1  host2 says so"
    assert second.startswith("foreign ")


def test_leave_asks_once_and_prints_the_answer(daemon, meshctl):
    daemon.answers["POST /v1/leave"] = (200, {})
    result = meshctl("-o", "json", "leave")
    assert (result.exit_code, result.stdout, daemon.asked()[1:]) == (0, "{}\n", ["POST /v1/leave"])


def test_leave_says_what_was_handed_on_and_who_did_not_confirm(daemon, meshctl):
    handed = [
        {"network": "blue", "block": "10.1.0.128 to 10.1.0.255", "to": "host1"},
        {"network": "red", "block": "10.2.0.7", "to": "host2"},
    ]
    daemon.answers["POST /v1/leave"] = (200, {"handed_on": handed, "unconfirmed": ["host1", "host2"]})
    assert meshctl("leave").stdout.splitlines() == [
        "transferred: blue: 10.1.0.128 to 10.1.0.255 -> host1",
        "transferred: red: 10.2.0.7 -> host2",
        "not confirmed by host1, host2: the other hosts will inform them",
        "this host has left the cluster and its daemon is stopping",
        "if systemd starts it at boot: systemctl disable meshd",
    ]


def test_forget_says_where_the_blocks_go(daemon, meshctl):
    blocks = [{"network": "blue", "block": "10.1.0.7", "to": "host1"}]
    daemon.answers["POST /v1/forget"] = (200, {"id": "ab", "name": "host2", "blocks": blocks})
    assert meshctl("forget", "host2", "--fenced").stdout.splitlines() == [
        "host host2 is forgotten",
        "transferred: blue: 10.1.0.7 -> host1",
    ]
    assert meshctl("forget").exit_code == 2
    meshctl("forget", "host2")
    assert [each.body for each in daemon.requests if each.body] == [
        {"host": "host2", "fenced": said} for said in (True, False)
    ]


def test_reload_says_what_is_used_now_and_what_needs_a_restart(daemon, meshctl):
    daemon.answers["POST /v1/reload"] = (
        200,
        {
            "changed": [
                {"key": "pools.v4", "before": ["10.0.0.0/8"], "after": []},
                {"key": "dns.enabled", "before": False, "after": None},
            ],
            "restart": [
                {"key": "host.name", "before": None, "after": "a"},
                {"key": "gossip.port", "before": 1, "after": 2},
            ],
            "notes": ["mind this", "and that"],
        },
    )
    assert meshctl("reload").stdout.splitlines() == [
        "changed: pools.v4: 10.0.0.0/8 -> -",
        "changed: dns.enabled: no -> (default)",
        "needs a restart: host.name: (default) -> a",
        "needs a restart: gossip.port: 1 -> 2",
        "note: mind this",
        "note: and that",
    ]


def test_version_works_without_a_daemon(meshctl):
    result = meshctl("-o", "json", "version")
    assert (result.exit_code, result.stderr) == (0, "")
    assert json.loads(result.stdout) == {"version": __version__, "daemon": None}
    assert meshctl("version").stdout.endswith("meshd:   not reachable\n")


def test_version_names_the_daemon_s_too(daemon, meshctl):
    daemon.answers["GET /v1/version"] = (200, {"version": "9.9"})
    assert json.loads(meshctl("-o", "json", "version").stdout)["daemon"] == "9.9"
    assert meshctl("version").stdout == f"meshctl: {__version__}\nmeshd:   9.9\n"


METRICS = b"""# HELP meshd_members Hosts.
# TYPE meshd_members gauge
meshd_members{state="alive"} 3.0
meshd_refused_total{reason="tag of \\"x\\", no",host="a"} 1e+06
meshd_networks 2.0
"""


def test_metrics_are_the_page_as_it_is_and_in_json_a_list(daemon, meshctl):
    daemon.answers["GET /metrics"] = b"HTTP/1.1 200 X\r\ncontent-length: %d\r\n\r\n%s" % (
        len(METRICS),
        METRICS,
    )
    assert meshctl("metrics").stdout.encode() == METRICS
    assert json.loads(meshctl("-o", "json", "metrics").stdout) == [
        {"name": "meshd_members", "labels": {"state": "alive"}, "value": 3},
        {
            "name": "meshd_refused_total",
            "labels": {"reason": 'tag of \\"x\\", no', "host": "a"},
            "value": 1e6,
        },
        {"name": "meshd_networks", "labels": {}, "value": 2},
    ]


def test_metrics_of_a_daemon_that_refuses_are_its_error(daemon, meshctl):
    daemon.answers["GET /metrics"] = (403, {"error": "no", "hint": "", "code": "forbidden"})
    result = meshctl("metrics")
    assert (result.exit_code, result.stderr) == (1, "error: no\n")


def test_forget_says_that_the_keyring_still_works_and_names_expel(daemon, meshctl):
    daemon.answers["POST /v1/forget"] = (200, {"id": "ab", "name": "host2", "blocks": []})
    said = meshctl("forget", "host2", "--fenced").stderr
    assert "keyring" in said
    assert said.endswith("meshctl expel ab\n")


def test_forget_says_which_successor_is_not_there_and_what_to_do_if_it_never_will_be(daemon, meshctl):
    block = {"network": "blue", "block": "10.1.0.0 to 10.1.0.7", "to": "host2", "away": ""}
    answer = {"id": "c3" * 16, "name": "host3", "blocks": [block, {**block, "to": "host4", "away": "left"}]}
    daemon.answers["POST /v1/forget"] = (200, answer)
    assert meshctl("forget", "host3", "--fenced").stdout.splitlines() == [
        "host host3 is forgotten",
        "transferred: blue: 10.1.0.0 to 10.1.0.7 -> host2",
        "transferred: blue: 10.1.0.0 to 10.1.0.7 -> host4",
        "host4 has left: the address blocks transferred to it stay unused until it returns; if it will never return: meshctl forget host4 --fenced",
    ]


@pytest.mark.parametrize(
    ("asked", "command", "answer", "first"),
    [
        ("GET /v1/diff", "diff", {}, "in sync"),
        ("GET /v1/diff", "diff", {"stale": ["row", "rule"]}, "STATE  OBJECT  WHAT  WHY\nstale  -       row   -\nstale  -       rule  -"),
        ("POST /v1/reload", "reload", {}, "nothing has changed"),
        ("POST /v1/leave", "leave", {}, "this host has left the cluster and its daemon is stopping"),
        ("POST /v1/forget", "forget a", {"name": "a"}, "host a is forgotten"),
        ("GET /v1/bridges", "bridge ls", [{}], "NAME  STATE  PORTS\n-     -      -"),
        ("GET /v1/members", "members --format {{.Address}}", [{"address": "::1"}, {"port": 1}, {"address": "", "port": 1}], "::1\n-\n-"),
        ("GET /v1/members", "members --format {{.Seen}}", [{"last_seen_s": 0}, {}], "0.0 s\n-"),
        ("GET /v1/members", "members --format {{.Notes}}", [{"draining": True, "forgotten": True}], "draining,forgotten"),
        ("GET /v1/settings", "config --format {{.File}}{{.Change}}", [{"source": "default", "change": "reload"}], "-reload"),
        ("GET /v1/settings", "config -q", [{"key": "log.level"}], "log.level"),
    ],
)  # fmt: skip
def test_an_answer_with_few_fields_is_shown_too(daemon, meshctl, asked, command, answer, first):
    daemon.answers[asked] = (200, answer)
    assert meshctl(*command.split()).stdout.startswith(f"{first}\n")


def test_on_a_terminal_what_is_missing_is_red(daemon, meshctl, on_terminal):
    daemon.answers["GET /v1/diff"] = (200, {"missing": [FINDING]})
    assert "\n\x1b[31mmissing\x1b[0m  fdb" in meshctl("diff").stdout
