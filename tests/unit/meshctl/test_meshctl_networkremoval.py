"""What `meshctl network rm` says about the policy and services that it removes."""

import json

import pytest

from meshctl.networkremoval import SHOWN_MAX

ISOLATION = {"kind": "isolation", "network": "blue", "select": "*", "direction": "egress", "audit": True}
RULE = {"kind": "rule", "network": "blue", "from": "web", "to": "db", "ports": ["5432/tcp", "icmp"]}
SERVICE = {"network": "blue", "name": "db", "selector": ["role=db"], "ports": ["5432/tcp"]}
COMMANDS = [
    "meshctl policy isolate blue --select '*' --egress --audit",
    "meshctl service create blue db --select role=db --port 5432/tcp",
    "# service web returns with the containers whose label declares it",
    "meshctl policy allow blue --from web --to db --port 5432/tcp --port icmp",
]


@pytest.fixture(autouse=True)
def _blue(daemon):
    """Answer like an older daemon, whose objects lack the newer keys."""
    declared = SERVICE | {"name": "web", "follows_label": True}
    daemon.answers |= {
        "GET /v1/policy?network=blue": (200, [RULE, ISOLATION]),
        "GET /v1/services?network=blue": (200, [SERVICE, declared]),
        "DELETE /v1/networks/blue": (200, {"removed": True}),
    }


def test_rm_prints_the_restoring_commands_on_stderr_and_in_json(meshctl):
    done = meshctl("network", "rm", "blue")
    heading, *lines = done.stderr.splitlines()
    assert (done.exit_code, done.stdout) == (0, "")
    assert heading.startswith("note: removed with network blue: 1 isolation, 2 services, 1 rule;")
    assert lines == [f"note:   {command}" for command in COMMANDS]
    assert json.loads(meshctl("--json", "network", "rm", "blue").stdout) == {
        "removed": True,
        "restore": COMMANDS,
    }


def test_a_huge_policy_is_cut_short_except_in_json(daemon, meshctl):
    rules = [RULE | {"from": f"web{number}"} for number in range(1000)]
    daemon.answers["GET /v1/policy?network=blue"] = (200, [*rules, ISOLATION])
    done = meshctl("--json", "network", "rm", "blue")
    assert (done.stderr.count("policy allow"), done.stderr.count("policy isolate")) == (SHOWN_MAX, 1)
    assert done.stderr.endswith(f"# rules not shown: {1000 - SHOWN_MAX}\n")
    assert len(json.loads(done.stdout)["restore"]) == 1003


def test_rm_of_an_empty_network_prints_nothing(daemon, meshctl):
    daemon.answers |= {"GET /v1/policy?network=blue": (200, []), "GET /v1/services?network=blue": (200, [])}
    done = meshctl("network", "rm", "blue")
    assert (done.exit_code, done.stdout, done.stderr) == (0, "", "")


def test_a_refused_removal_lists_nothing(daemon, meshctl):
    daemon.answers["DELETE /v1/networks/blue"] = (409, {"error": "network blue has 1 endpoint"})
    done = meshctl("network", "rm", "blue")
    assert (done.exit_code, done.stderr) == (1, "error: network blue has 1 endpoint\n")


def test_rm_warns_if_the_daemon_cannot_list_the_policy(daemon, meshctl):
    del daemon.answers["GET /v1/policy?network=blue"]
    done = meshctl("network", "rm", "blue")
    assert (done.exit_code, "were removed, but could not be listed" in done.stderr) == (0, True)
