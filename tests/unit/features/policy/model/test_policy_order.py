"""The order of changes never opens what both policies forbid, nor closes what both allow."""

import itertools
import random

from hypothesis import given
from hypothesis import strategies as st

from meshd.features.policy.model import records
from meshd.features.policy.model.decide import decide_flow_verdict
from meshd.features.policy.model.order import State, order
from meshd.features.policy.model.peers import FlowPeer, PeerRole
from meshd.features.policy.model.rules import PolicyService
from meshd.features.policy.model.selectors import parse_selector
from meshd.model import Isolation, Rule

NET = b"n" * 16
PEERS = [
    FlowPeer(PeerRole.ENDPOINT, names=("one",), labels=("app=a",)),
    FlowPeer(PeerRole.ENDPOINT, names=("two",), labels=("app=b",)),
    FlowPeer(PeerRole.ENDPOINT, names=("front",), labels=("app=a", "tier=x")),
    FlowPeer(PeerRole.OUTSIDE),
]
FLOWS = [(*ends, "tcp", port) for ends in itertools.permutations(PEERS, 2) for port in (80, 8000)]
GROUPS = ["app=a", "app=b", "tier=x"]
ENDS = st.sampled_from(["front", "back", "front", "back", "outside", "*", *GROUPS])


def by_id(entries):
    return {records.record_id_of(entry): entry for entry in entries}


ISOLATIONS = st.builds(
    Isolation,
    st.just(NET),
    st.sampled_from(["*", "one", *GROUPS]),
    st.booleans(),
    st.sampled_from([False, False, True]),
)
RULES = st.builds(Rule, st.just(NET), ENDS, ENDS, st.sampled_from([(), ("80/tcp",), ("8000/tcp",)]))
SERVICES = st.builds(
    PolicyService,
    st.sampled_from(GROUPS).map(parse_selector),
    st.sampled_from([{("tcp", 80): 80}, {("tcp", 80): 8000}]),
)
STATES = st.builds(
    State,
    st.lists(ISOLATIONS, min_size=1, max_size=3).map(by_id),
    st.lists(RULES, max_size=4).map(by_id),
    st.dictionaries(st.sampled_from(["front", "back"]), SERVICES),
)


def allowed(state):
    policy = state.policy()
    return {flow for flow in FLOWS if decide_flow_verdict(policy, *flow).allowed}


def states_between(old, new, rng):
    """Yield the state after each single change. Within a step, the changes take effect in a random order."""
    state, steps = State(*map(dict, old)), order(old, new)

    def changes(step):
        for entry in (*step.add, *step.remove):
            table = state.rules if isinstance(entry, Rule) else state.isolations
            yield table, records.record_id_of(entry), entry if entry in step.add else None

    services = [
        (state.services, name, new.services.get(name)) for name in sorted({*old.services, *new.services})
    ]
    for some in (*map(changes, steps.before), services, *map(changes, steps.after)):
        for table, key, value in rng.sample(some := list(some), len(some)):
            table.pop(key, None)
            if value is not None:
                table[key] = value
            yield state
    assert state == new


@given(STATES, STATES, st.booleans(), st.integers(0, 1000))
def test_every_state_in_between_is_bounded_by_the_old_and_the_new(old, new, same_rules, seed):
    new = new._replace(rules=old.rules) if same_rules else new
    before, after = allowed(old), allowed(new)
    for state in states_between(old, new, random.Random(seed)):
        assert before & after <= allowed(state) <= before | after


def test_a_rule_does_not_join_one_services_old_backends_to_anothers_new_ones():
    closed, rule = by_id([Isolation(NET, "*")]), by_id([Rule(NET, "front", "back")])
    old, new = (
        State(
            closed,
            rule,
            {
                "front": PolicyService(parse_selector(front), {}),
                "back": PolicyService(parse_selector(back), {}),
            },
        )
        for front, back in (("name:one", "name:two"), ("name:two", "tier=x"))
    )
    for seed in range(4):
        for state in states_between(old, new, random.Random(seed)):
            assert not decide_flow_verdict(state.policy(), PEERS[0], PEERS[2], "tcp", 80).allowed


@given(STATES)
def test_equal_states_need_no_change(state):
    assert not any(map(any, itertools.chain(*order(state, state))))
