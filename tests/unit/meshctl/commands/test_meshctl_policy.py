"""What `meshctl policy` and `meshctl apply` send, print and exit with."""

import time

import pytest

from meshctl.commands import apply
from meshd.config import APPLY_FILE_MAX_BYTES
from tests.support.answers_policy import DENIED, ENTRIES


def test_ls_shows_an_isolation_at_the_end_that_it_restricts(daemon, meshctl):
    daemon.answers["GET /v1/policy"] = 200, [*ENTRIES[:2], ENTRIES[5]]
    assert [line.split() for line in meshctl("policy", "ls").stdout.splitlines()[1:]] == [
        ["01010101", "blue", "isolate", "ingress", "-", "*", "-"],
        ["02020202", "blue", "audit", "egress", "app=worker", "-", "-"],
        ["06060606", "blue", "allow", "app=worker", "db", "all"],
    ]


def test_suggest_prints_each_command_once_for_the_filtered_flows(daemon, meshctl):
    daemon.answers["GET /v1/policy/denied"] = 200, {"flows": DENIED, "warnings": ["no answer from host3"]}
    result = meshctl("policy", "denied", "--suggest", "--filter", "from=cache")
    assert result.stdout == "meshctl policy allow blue --from cache --to app=db --port 5432\n"
    assert result.stderr == "warning: no answer from host3\n"


@pytest.mark.parametrize(
    "line",
    [
        "policy allow blue --from a --from b --to c",
        "policy allow blue --from a --to b --to c",
        "policy isolate blue --select a --select b",
        "policy test a b --port 1 --port 2",
        "policy denied --suggest -q",
        "apply -f a -f b",
        "apply -f a --keep-extra --remove-extra",
    ],
)
def test_an_option_that_would_be_ignored_is_refused(daemon, meshctl, line):
    assert meshctl(*line.split()).exit_code == 2
    assert not daemon.asked()


def test_apply_sends_nothing_if_the_file_is_missing_or_too_large(daemon, meshctl, tmp_path):
    file = tmp_path / "mesh.toml"
    assert f"{file} cannot be read" in meshctl("apply", "-f", str(file)).stderr
    with file.open("wb") as sparse:
        sparse.truncate(APPLY_FILE_MAX_BYTES + 1)
    assert apply.FILE_MAX_BYTES == APPLY_FILE_MAX_BYTES
    assert "is larger than" in meshctl("apply", "-f", str(file)).stderr
    assert not daemon.asked()


def test_apply_identifies_a_file_by_its_absolute_path_and_a_pipe_by_none(
    daemon, meshctl, tmp_path, monkeypatch
):
    daemon.answers["POST /v1/apply"] = 200, {"changes": [], "tests": 0, "dry_run": False, "warnings": []}
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mesh.toml").write_text("version = 1")
    with open("mesh.toml") as opened:
        for name in ("./mesh.toml", "-", f"/dev/fd/{opened.fileno()}"):
            assert meshctl("apply", "-f", name).exit_code == 0
    assert meshctl("apply", "-f", "-", "--file-id", "shop").exit_code == 0
    assert [each.body["path"] for each in daemon.requests] == [str(tmp_path / "mesh.toml"), "", "", "shop"]


def test_suggest_says_what_it_leaves_out_and_since_hides_old_flows(daemon, meshctl):
    now, wider = time.time(), "meshctl policy allow blue --from app=worker --to outside --port 443"
    flows = [
        {**DENIED[0], "last_seen": now - 7200},
        {**DENIED[2], "last_seen": now, "wider_remedy": wider},
        {**DENIED[3], "remedy": ""},  # from an earlier version, which reports no times
    ]
    daemon.answers["GET /v1/policy/denied"] = 200, {"flows": flows, "warnings": []}
    result = meshctl("policy", "denied", "--suggest", "--since", "1h")
    assert result.stdout == f"{DENIED[2]['remedy']}\n"
    assert "no rule is suggested for web1 to db1" in result.stderr
    assert wider in result.stderr


@pytest.mark.parametrize(
    ("callee", "words"),
    [
        ("192.0.2.9", "domain:NAME"),
        ("2001:db8::9", "domain:NAME"),
        ("domain:example.com", "later lookups"),
        ("internal-domain:nas.test", "later lookups"),
        ("internal-domain:nas.test", "only if the domain is yours"),
    ],
)
def test_suggest_explains_rules_for_outside_callees(daemon, meshctl, callee, words):
    flow = {**DENIED[0], "remedy": f"meshctl policy allow blue --from worker --to {callee} --port 443"}
    daemon.answers["GET /v1/policy/denied"] = 200, {"flows": [flow], "warnings": []}
    assert words in meshctl("policy", "denied", "--suggest").stderr


@pytest.mark.parametrize("options", [[], ["--select", "db"]])
def test_isolate_names_select_if_its_only_word_is_no_network(daemon, meshctl, options):
    refusal = {"error": "no network 'web'", "hint": "meshctl network ls", "code": "not-found"}
    daemon.answers["POST /v1/policy/isolations"] = 404, refusal
    result = meshctl("policy", "isolate", "web", *options)
    assert result.exit_code == 1
    assert ("NETWORK --select web" in result.stderr) == (not options)
