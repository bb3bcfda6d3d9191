"""What `meshctl key` and `expel` ask and sign. The operator's code never goes to the daemon."""

import json
from unittest.mock import ANY

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from meshctl.setup.operator import public_key

CODE = "AAAQ-EAYE-AUDA-OCAJ-BIFQ-YDIO"
KEYS = [{"id": "1f2e", "state": "primary", "hosts": 3}]
TABLE = "KEY   STATE    HOSTS\n1f2e  primary  3\n"
leaving_out = pytest.mark.parametrize("flags", [[], ["--leave-out"]])


def verify(key, signature, text):
    Ed25519PublicKey.from_public_bytes(bytes.fromhex(key)).verify(bytes.fromhex(signature), text)


def test_keys_are_a_list(daemon, meshctl):
    daemon.answers["GET /v1/keys"] = (200, KEYS)
    assert (meshctl("key", "list").stdout, meshctl("key", "list", "-q").stdout) == (TABLE, "1f2e\n")


@leaving_out
def test_a_rotation_leaves_hosts_out_only_on_request(daemon, meshctl, flags):
    daemon.answers["POST /v1/keys/rotate"] = (200, KEYS)
    assert meshctl("key", "rotate", *flags).stdout == TABLE
    assert daemon.requests[0].body == {"leave_out": bool(flags)}


@pytest.mark.parametrize(("former", "flags"), [("", []), ("", ["--replace"]), ("ab", ["--replace"])])
def test_a_new_operator_signs_all_expulsions_anew(daemon, meshctl, former, flags):
    present = {"key": former, "expelled": [{"id": "c3", "text": "0102"}, {"id": "d4", "text": "03"}]}
    daemon.answers |= {"GET /v1/operator": (200, present), "POST /v1/operator": (200, {})}
    said = json.loads(meshctl("-o", "json", "key", "operator", *flags).stdout)
    body = daemon.requests[-1].body
    assert body == {
        "key": public_key(said["code"]),
        "signatures": {"c3": ANY, "d4": ANY},
        "replace": bool(flags),
    }
    verify(said["key"], body["signatures"]["c3"], b"\1\2")
    verify(said["key"], body["signatures"]["d4"], b"\3")
    _, code, *rest = meshctl("key", "operator", *flags).stdout.splitlines()
    assert said["key"] != public_key(code) == daemon.requests[-1].body["key"]
    steps = [
        "on each other host, as root:",
        f"  meshctl key trust {public_key(code)}",
        "then, on any one host: meshctl key rotate",
    ]
    assert rest == (steps if former else [])


def test_an_operator_is_not_replaced_by_mistake(daemon, meshctl):
    daemon.answers["GET /v1/operator"] = (200, {"key": "ab", "expelled": []})
    assert meshctl("key", "operator").stderr.startswith(
        "error: this cluster already has an operator key, ab;"
    )
    assert daemon.asked() == ["GET /v1/operator"]


def test_trust_replaces_the_operator_of_this_host(daemon, meshctl):
    daemon.answers["POST /v1/operator"] = (200, {"key": "ab"})
    assert meshctl("key", "trust", "AB").stdout == "this host trusts the operator key ab\n"
    assert daemon.requests[0].body == {"key": "ab", "replace": True}


@leaving_out
def test_expel_signs_the_daemons_draft_with_the_right_code_alone(daemon, meshctl, monkeypatch, flags):
    monkeypatch.delenv("MESHD_OPERATOR_CODE", raising=False)
    daemon.answers |= {
        "GET /v1/expel/host3": (
            200,
            {
                "id": "c3",
                "host": "host3",
                "number": 7,
                "text": "0102",
                "operator": public_key(CODE),
                "staying": [],
            },
        ),
        "POST /v1/expel": (
            200,
            {"name": "host3", "blocks": [{"network": "blue", "block": "10.1.0.7", "to": "host1"}]},
        ),
    }
    assert (meshctl("expel", "host3", input="A" * 24).exit_code, daemon.asked()) == (
        1,
        ["GET /v1/expel/host3", "GET /v1/endpoints?host=c3"],
    )
    result = meshctl("expel", "host3", *flags, input=CODE)
    assert result.stdout == "host host3 is expelled\ntransferred: blue: 10.1.0.7 -> host1\n"
    assert "warning: the cluster is too large" in result.stderr
    body = daemon.requests[-1].body
    assert body == {"host": "c3", "number": 7, "signature": ANY, "leave_out": bool(flags)}
    verify(public_key(CODE), body["signature"], b"\1\2")


def test_expel_lists_the_hosts_before_it_asks_for_the_code_and_signs_the_roll(daemon, meshctl, monkeypatch):
    monkeypatch.delenv("MESHD_OPERATOR_CODE", raising=False)
    old = {
        "name": "host2", "id": "b2" * 16, "address": "192.0.2.2", "state": "failed", "joined": 0.0,
        "through": "host1", "token": "1a2b3c4d", "upgraded": False,
    }  # fmt: skip
    draft = {
        "host": "host3", "id": "c3", "number": 1, "text": "01", "operator": public_key(CODE), "roll": "aa",
        "roll_text": "02", "staying": [old], "left_out": ["host4"],
    }  # fmt: skip
    daemon.answers |= {
        "GET /v1/expel/host3?without=host4": (200, draft),
        "POST /v1/expel": (200, {"name": "host3", "not_upgraded": ["host2"], "left_out": ["host4"]}),
    }
    shown = meshctl("expel", "host3", "--without", "host4", input="A" * 24).stderr
    assert shown.splitlines()[2].split()[-3:] == ["host1", "1a2b3c4d", "not-upgraded"]
    assert "need a new token to rejoin: host4" in shown
    assert "warning: host2: not reachable" in shown
    assert (
        "warning: not upgraded: host2" in meshctl("expel", "host3", "--without", "host4", input=CODE).stderr
    )
    verify(public_key(CODE), daemon.requests[-1].body["roll_signature"], b"\2")
