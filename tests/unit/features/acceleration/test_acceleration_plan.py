"""Which endpoints are accelerated."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from meshd.core.plan import clamp, names
from meshd.core.plan.changes.desired_state import DesiredState
from meshd.core.plan.objects import KernelObjects
from meshd.core.plan.rulesets import Ruleset
from meshd.features.acceleration.plan import (
    EXCLUDING,
    AcceleratedEndpoint,
    AccelerationPlan,
    exclusion_for_element,
)
from meshd.features.policy.nftables import chains
from meshd.features.services.balancing import rules
from meshd.model import HOST_NETNS
from tests.plan_world import BLUE, BRIDGE, OVERLAY, A, B, C, blue_on_two_hosts, id_of, ip4

WEB, DB = id_of("web"), id_of("db")


class Planned:
    """A plan that follows a world as the reconciler has it follow the records."""

    def __init__(self, world):
        self.world, self.desired, self.plan, self.entries = world, DesiredState(), AccelerationPlan(), {}
        self.kernel = self.desired.recompute(world.view(), KernelObjects())
        self.plan.follow(world.view(), self.desired.parts, {BLUE: set()})

    def changed(self, name):
        changed = {BLUE: {id_of(name)}}
        view, _ = self.desired.update(self.world.view().narrow(changed[BLUE]), set(), changed, self.kernel)
        self.plan.follow(view, self.desired.parts, changed)

    def accelerated(self):
        self.entries |= self.plan.take_changes()
        return {id_: entry for id_, entry in self.entries.items() if entry}


def test_local_and_remote_endpoints_of_an_overlay_are_accelerated():
    assert Planned(blue_on_two_hosts()).accelerated() == {
        WEB: AcceleratedEndpoint(5001, (ip4("10.1.0.2"),), names.endpoint_mac(WEB), names.veth(WEB)),
        DB: AcceleratedEndpoint(
            5001, (ip4("10.1.0.66"),), names.endpoint_mac(DB), names.vxlan(BLUE), ip4("192.0.2.2")
        ),
    }


@pytest.mark.parametrize(
    "network, reason",
    [
        (replace(OVERLAY, options={"encrypted": "yes"}), "encrypted"),
        (replace(OVERLAY, options={"kubernetes": "yes"}), "kubernetes"),
        (replace(OVERLAY, options={"of-a-later-version": "yes"}), "unsupported"),
        (BRIDGE, "unsupported"),
    ],
)
def test_other_networks_stay_on_the_bridge(network, reason):
    world = blue_on_two_hosts()
    world.networks[BLUE] = network
    planned = Planned(world)
    assert planned.accelerated() == {}
    assert planned.plan.local_reasons() == {reason: 1}


def test_options_that_do_not_need_the_bridge_keep_acceleration():
    world = blue_on_two_hosts()
    options = {"default-route": "no", "allow": "dhcp-server", "routed": "ipv4", "vip": "10.1.0.100"}
    world.networks[BLUE] = replace(OVERLAY, options=options)
    assert DB in Planned(world).accelerated()


def test_the_hosts_own_endpoint_stays_on_the_bridge():
    world = blue_on_two_hosts()
    world.attachments[WEB] = replace(world.attachments[WEB], netns_cookie=HOST_NETNS)
    assert Planned(world).accelerated().keys() == {DB}


@pytest.mark.parametrize(
    "ruleset, name, key, left",
    [
        (Ruleset("policy", chains.SETS, chains.CHAINS), "watched", names.veth(WEB), DB),
        (rules.services(A), "watched", names.endpoint_mac(DB), WEB),
        (clamp.create_clamp_ruleset(1), "mss4", names.endpoint_mac(DB), WEB),
    ],
)
def test_an_endpoint_stays_on_the_bridge_while_a_features_rules_name_it(ruleset, name, key, left):
    planned, excluded = (
        Planned(blue_on_two_hosts()),
        exclusion_for_element(ruleset.name, ruleset.key(name, key)),
    )
    planned.plan.exclude(*excluded)
    assert planned.accelerated().keys() == {left}
    assert planned.plan.local_reasons() == {EXCLUDING[ruleset.name, name] if left == DB else "": 1}
    planned.plan.readmit(*excluded)
    assert planned.accelerated().keys() == {WEB, DB}


def test_a_local_backend_is_accelerated_as_a_nat_target_unless_it_is_isolated():
    planned = Planned(blue_on_two_hosts())
    backend = exclusion_for_element("services", rules.services(A).key("watched", names.endpoint_mac(WEB)))
    planned.plan.exclude(*backend)
    assert planned.accelerated()[WEB].nat_target
    assert planned.plan.local_reasons() == {"": 1}
    planned.plan.exclude(names.veth(WEB), "isolated")
    assert WEB not in planned.accelerated()
    planned.plan.replace_exclusions([])
    assert not planned.accelerated()[WEB].nat_target


def test_an_exclusion_precedes_its_endpoint_and_outlasts_other_reasons():
    planned, new = Planned(blue_on_two_hosts()), id_of("new")
    planned.plan.exclude(names.veth(new), "isolated")
    planned.plan.exclude(names.veth(new), "tc-filter")
    planned.world.endpoint("new", BLUE, A, "10.1.0.3")
    planned.changed("new")
    planned.plan.readmit(names.veth(new), "tc-filter")
    assert new not in planned.accelerated()
    planned.plan.replace_exclusions([])
    assert new in planned.accelerated()


def test_a_change_touches_only_its_endpoint():
    planned = Planned(blue_on_two_hosts())
    planned.accelerated()
    planned.world.endpoint("new", BLUE, C, "10.1.0.130")
    planned.changed("new")
    assert planned.plan.take_changes().keys() == {id_of("new")}


@example([("db", A, 2), ("web", None, 2)])  # of two local endpoints with one address, the first leaves
@example([("db", A, 2), ("web", A, 3)])
@given(
    st.lists(
        st.tuples(
            st.sampled_from(["web", "db", "x", "y"]), st.sampled_from([A, B, C, None]), st.integers(2, 6)
        )
    )
)
def test_following_changes_gives_the_same_plan_as_starting_anew(steps):
    planned = Planned(blue_on_two_hosts())
    for name, host, number in steps:
        if host is None:
            planned.world.release(name)
        else:
            planned.world.endpoint(name, BLUE, host, f"10.1.0.{number}")
        planned.changed(name)
        entries, anew = planned.accelerated(), Planned(planned.world)
        assert entries == anew.accelerated()
        assert planned.plan.local_reasons() == anew.plan.local_reasons()
        assert len({entry.ips for entry in entries.values()}) == len(entries)
