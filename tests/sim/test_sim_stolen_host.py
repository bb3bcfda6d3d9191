"""An expelled host gets no later key, has no later effect, and stays expelled, in random histories
(theft.py)."""

import os

import pytest
from theft import Theft

from meshd.core.node import Node
from meshd.core.node.authority import MembershipAuthority
from meshd.core.node.dismissal import RemovalConfirmation
from meshd.core.node.gate import AdmissionGate
from meshd.core.wire.hostkeys import expulsion_text_to_sign, verify_signature
from meshd.core.wire.key_exchange import KeyRequestStatus
from meshd.model import Forgotten

SOAK = os.environ.get("MESHD_SOAK") == "1"
STEPS = 40


def test_expelled_host_stays_locked_out_under_random_faults(seed):
    Theft(seed).run(2 * STEPS if SOAK and seed % 4 < 2 else STEPS)


@pytest.mark.long
def test_expelled_host_stays_locked_out_with_a_second_random_seed():
    Theft(2).run(STEPS)


def verified_under_the_present_key(self, item):
    if not isinstance(item.body, Forgotten):
        return False
    operator, *_ = self._trust.operators()
    return verify_signature(
        operator, item.body.signature, expulsion_text_to_sign(self._trust.cluster, item.id, item.body.number)
    )


def outlives_the_key(self, token, now_ms, host=b"", ended=AdmissionGate.why_token_invalid):
    why = ended(self, token, now_ms, host)
    return None if why == KeyRequestStatus.OUTDATED else why


WITHOUT = {
    "the roll of hosts": (MembershipAuthority, "has_key", lambda self, host, key: True, "1:"),
    "tokens that end with their key": (AdmissionGate, "why_token_invalid", outlives_the_key, "1:"),
    "withdrawal of records": (MembershipAuthority, "is_valid", lambda self, item: True, "2:"),
    "witnesses of a forget": (RemovalConfirmation, "_witnesses", lambda self: [], "2: host"),
    "the heir's comparison with all members": (Node, "uncompared_members", lambda self, now: [], "2: index"),
    "expulsions that outlive the operator's key": (
        MembershipAuthority,
        "is_expulsion",
        verified_under_the_present_key,
        "3:",
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("rule", WITHOUT)
def test_random_fault_simulation_detects_each_disabled_expulsion_rule(rule, monkeypatch):
    *patch, guarantee = WITHOUT[rule]
    monkeypatch.setattr(*patch)
    for seed in range(60):
        try:
            Theft(seed).run(STEPS)
        except AssertionError as failure:
            if str(failure).startswith(f"seed {seed}: {guarantee}"):
                print(f"\nwithout {rule}: {str(failure).partition(';')[0]}")
                return
    pytest.fail(f"no history breaks guarantee {guarantee} without {rule}")
