"""Each thing that can be wrong with a path, and the verdict that names it."""

import pytest
from msgspec.structs import replace

from meshd.features.diagnose.facts import (
    Device,
    End,
    HostEvidence,
    HostUnderlayInfo,
    Interface,
    NoAnswerReason,
    PathEvidence,
    Qdisc,
    Reply,
    Route,
    Rule,
    Seen,
    Step,
    Survey,
)
from meshd.shell import recreate_advice
from tests.unit.features.diagnose.asking import judge, judge_hosts

WEB = End("web", "10.1.0.2", "aa", "02:01", "h1", "host1")
DB = End("db", "10.1.0.3", "bb", "02:02", "h2", "host2")
OUTSIDE = End("192.0.2.9", "192.0.2.9")
VERSIONS = {"aa": (0, 3), "bb": (0, 4)}
LEFT, CAME = Seen(frozenset({"sent", "leaves"})), Seen(frozenset({"arrives", "taken"}))
GOSSIP = {"gossip_out": LEFT, "gossip_back": CAME}, {"gossip_out": CAME, "gossip_back": LEFT}
HERE = HostEvidence(
    VERSIONS, {"aa": Interface(True, "eth0", True, ("10.1.0.2",))}, carried=1500, seen={"out": LEFT, "back": CAME, **GOSSIP[0]}
)  # fmt: skip
THERE = HostEvidence(
    VERSIONS, {"bb": Interface(True, "eth0", True, ("10.1.0.3",))}, carried=1500, answer="answered",
    seen={"out": CAME, "back": LEFT, **GOSSIP[1]},
)  # fmt: skip
PATH = PathEvidence(WEB, DB, "blue", 1450, 50, facts={"h1": HERE, "h2": THERE})
SILENT = Reply("silent")
RULE = "'udp dport 4789 drop' in chain input of table inet other"


def broken(here=None, there=None, **more):
    """The path with other facts, whose probe nobody has answered unless ``more`` says so."""
    facts = {"h1": replace(HERE, **(here or {})), "h2": replace(THERE, **(there or {}))}
    return replace(PATH, **{"facts": facts, "reply": SILENT, **more})


def with_end(end, **interface):
    at = Interface(**{"there": True, "name": "eth0", "up": True, "ips": (end.ip,), **interface})
    return {"interfaces": {end.id: at}}


def seen(facts, **flows):
    return {"seen": {**facts.seen, **flows}}


ARRIVES = seen(THERE, out=Seen(frozenset({"arrives"})))
CONNTRACK = {"net.netfilter.nf_conntrack_count": 1000, "net.netfilter.nf_conntrack_max": 1000}
LEGACY = tuple(Rule("iptables-legacy", "filter", chain) for chain in ("OUTPUT", "INPUT"))
BROKEN = {
    "web's interface eth0 is down": broken(with_end(WEB, up=False)),
    "db's interface eth0 is down": broken(there=with_end(DB, up=False)),
    "db's interface is gone, and its container perhaps with it": broken(there=with_end(DB, there=False)),
    "db's interface eth0 does not have its address 10.1.0.3": broken(there=with_end(DB, ips=("10.1.0.9",))),
    "web has no route to 10.1.0.3": broken(reply=Reply("unreachable")),
    "host1 does not know db": broken({"versions": {"aa": (0, 3)}}),
    "host2 has an old record of web": broken(there={"versions": {"aa": (0, 2), "bb": (0, 4)}}),
    "host1's kernel is not as it should be: fdb 02:02: not in the kernel and 1 more": broken(
        {"rows": ("fdb 02:02: not in the kernel", "neigh")}
    ),
    f"host1 drops packets from web to db: {RULE}": broken(seen(HERE, out=Seen(frozenset({"sent"}), RULE)), seen(THERE, out=Seen())),
    f"host2 drops packets from web to db: {RULE}": broken(there=seen(THERE, out=Seen(frozenset({"arrives"}), RULE))),
    f"host1 drops packets from db to web: {RULE}": broken(seen(HERE, back=Seen(frozenset({"arrives"}), RULE))),
    f"host2 drops packets from db to web: {RULE}": broken(there=seen(THERE, back_bare=Seen(frozenset(), RULE))),
    "UDP 4789 from host1 to host2 is lost on the way": broken(there=seen(THERE, out=Seen())),
    "UDP 4789 from host2 to host1 is lost on the way": broken(seen(HERE, back=Seen())),
    "db does not answer web; the cause is unknown: UDP 4789 arrives at host2 and disappears": broken(there=seen(THERE, out=Seen(frozenset({"arrives"})))),
    "db does not answer web; the cause is unknown: UDP 4789 disappears in the output path of host1": broken(seen(HERE, out=Seen(frozenset({"sent"}))), seen(THERE, out=Seen())),
    "the path from host1 to host2 carries 1400 bytes, and blue needs 1500": broken({"carried": 1400}, reply=Reply("answered", full=False)),
    "db answers small packets, and none of 1450 bytes": broken(reply=Reply("answered", full=False)),
    "host1's card computes wrong checksums": broken({"checksums": "host1's card computes wrong checksums"}),
    "UDP 17947 from host1 to host2 is lost on the way": broken(
        seen(HERE, sealed_out=LEFT), seen(THERE, out=Seen()), wireguard_port=17947
    ),
    "connections to port 80 of db are refused, and db was not inspected": broken(there={"answer": "refused"}, reply=Reply("refused"), port=80),
    "a service listens on port 80 of db, but a firewall or NAT rule in db rejects web": broken(reply=Reply("refused"), port=80),
    "db does not answer web; the cause is unknown; ruled": broken(
        there={"answer": "refused", "survey": Survey({"port bb": Device("mhbb")})}, reply=Reply("refused"), port=80
    ),
    "db does not answer web; the cause is unknown; suspected: a tc filter on host1's mv1": broken(
        {"survey": Survey({"vxlan": Device("mv1", filters=True)})}
    ),
    "no daemon; traffic does not need the daemon, so the cause is unknown": broken(
        facts={"h1": HERE, "h2": NoAnswerReason("no daemon", "start it", host_runs=True)}
    ),
    "db does not answer its own host": broken(there={"answer": "unreachable"}, reply=None),
    "host2 is off": broken(facts={"h1": HERE, "h2": NoAnswerReason("host2 is off")}),
    "host2 is no member of the cluster any more: it was forgotten or expelled": broken(target=replace(DB, host_state="forgotten")),
    "host2 is no member of the cluster any more: it left": broken(target=replace(DB, host_state="left")),
    "host2's kernel is not as it should be: fdb": broken(there={"rows": ("fdb",)}),
    "host2's card computes wrong checksums": broken(there={"checksums": "host2's card computes wrong checksums"}),
    "host2 drops packets from web to db: bridged": broken(there=seen(THERE, out_bare=Seen(dropped="bridged"))),
    "db does not answer web; the cause is unknown; ruled out: the containers' interfaces": broken(),
    "host1 uses the VXLAN port 4789, and host2 uses 8472": broken(underlays={"h1": HostUnderlayInfo(vxlan_port=4789), "h2": HostUnderlayInfo(vxlan_port=8472)}),
    "host2's end of the encrypted tunnel (WireGuard) is down: no device": broken(there={"tunnel": ("no device", "")}, wireguard_port=17947),
    "host2's conntrack table is full": broken(there={**ARRIVES, "survey": Survey(settings=CONNTRACK)}),
    "host2 drops UDP 4789: the policy of chain INPUT": broken(there={**ARRIVES, "survey": Survey(legacy=LEGACY)}),
    "host1's eth0 has no carrier": broken(
        {"survey": Survey({"underlay": Device("eth0", carrier=False)})}, seen(THERE, out=Seen())
    ),
}  # fmt: skip


@pytest.mark.parametrize(("stage", "blames_route"), [("routed", True), ("port_in", False)])
def test_an_overlapping_route_is_the_cause_if_a_routed_probe_is_dropped(stage, blames_route):
    overlap = Step("route", "wrong", "a route overlaps blue", "host1", "delete the route")
    found = judge(broken({"overlaps": (overlap,), **seen(HERE, out_bare=Seen(frozenset({stage}), RULE))}))
    assert RULE in found.verdict
    assert (overlap.detail in found.verdict, overlap.remedy in found.remedy) == (blames_route, blames_route)


@pytest.mark.parametrize("verdict", BROKEN)
def test_what_is_wrong_is_named_with_a_remedy(verdict):
    found = judge(BROKEN[verdict])
    assert (found.ok, found.verdict[: len(verdict)]) == (False, verdict)
    assert found.remedy or verdict == "host2 is off"


@pytest.mark.parametrize(
    ("ip", "port", "arguments"), [(DB.ip, 80, "aa bb --port 80"), ("fd00::3", 0, "aa fd00::3")]
)
def test_the_command_for_the_other_host_traces_the_same_path(ip, port, arguments):
    delivered = seen(THERE, out_bare=Seen(frozenset({"port_in", "port_out"})))
    there = {**delivered, "interfaces": {}, "survey": Survey({"port bb": Device("mhbb")})}
    found = judge(broken(there=there, target=replace(DB, ip=ip), port=port))
    assert found.remedy.endswith(f"as root on host2: meshctl trace {arguments}")


@pytest.mark.parametrize(
    ("kind", "drops", "blamed"), [("tbf", 3, True), ("tbf", 0, False), ("fq_codel", 3, False)]
)
def test_a_rate_limit_that_drops_large_packets_is_told_from_a_narrow_path(kind, drops, blamed):
    uplink = Device(
        "eth0", mtu=1500, root_qdisc=kind, dropping=(Qdisc(kind, "root", drops),) if drops else ()
    )
    here = {"carried": 986, "survey": Survey({"underlay": uplink})}
    found = judge(broken(here, reply=Reply("answered", full=False)))
    expected = "(tc) on host1's eth0 drops large packets" if blamed else "carries 986 bytes"
    assert expected in found.verdict
    suspected = kind == "tbf" and not drops
    assert ("either a small MTU, or the tc qdisc tbf on host1's eth0" in found.verdict) == suspected
    assert ("tc -s qdisc show dev eth0" in found.remedy) == suspected


def test_a_refusal_from_outside_is_not_blamed_on_a_missing_service_alone():
    found = judge(
        PathEvidence(WEB, OUTSIDE, "blue", 1450, 50, 8080, facts={"h1": HERE}, reply=Reply("refused"))
    )
    assert found.verdict.startswith("192.0.2.9 refuses connections to port 8080")
    assert "NAT rule" in found.verdict
    assert found.remedy.endswith("nft list ruleset")


def test_a_refusal_by_a_container_on_another_host_names_the_command_that_looks_inside():
    found = judge(broken(reply=Reply("refused"), port=80))
    assert found.remedy.endswith("as root on host2: meshctl trace aa bb --port 80")


@pytest.mark.parametrize(("subnet", "blamed"), [("10.1.0.0/24", True), ("10.1.0.0/20", False)])
def test_an_overlapping_subnet_is_blamed_but_not_a_second_interface_on_the_network(subnet, blamed):
    route = Route(WEB.ip, "unicast", "docker0", prefix=subnet, subnet=subnet, subnet_device="docker0")
    inside = {DB.id: Survey({"interface": Device("eth0")}, {"out": route})}
    found = judge(broken(reply=None, inside=inside, subnet="10.1.0.0/20"))
    assert found.verdict.endswith("docker0, whose subnet 10.1.0.0/24 overlaps blue's 10.1.0.0/20") == blamed
    assert found.ok != blamed


@pytest.mark.parametrize("answers", [True, False])
def test_a_redirect_in_the_target_is_blamed_only_if_no_answer_leaves(answers):
    redirected = Seen(frozenset({"arrives", "taken"}), changed="'redirect to :15006'", change="redirect")
    inside = {DB.id: Survey(seen={"in": redirected, "out": LEFT if answers else Seen()})}
    assert judge(broken(reply=None, inside=inside, port=80)).ok == answers


def test_counters_and_odd_routes_are_not_blamed_where_the_probes_passed():
    odd = Route(
        "192.0.2.2",
        "unicast",
        "eth1",
        "198.51.100.1",
        "192.0.2.2/32",
        subnet="192.0.2.0/24",
        subnet_device="eth0",
    )
    noisy = {
        "survey": Survey(
            routes={"tunnel": odd, "control": odd},
            legacy=LEGACY,
            settings=CONNTRACK,
            counters={"XfrmInError": 1},
        )
    }
    assert "the cause is unknown" in judge(broken(noisy, noisy)).verdict
    assert judge(broken(noisy, noisy | seen(THERE, out=Seen()))).verdict.endswith("is lost on the way")


@pytest.mark.parametrize(("host", "blamed"), [("host2", True), ("host1", False)])
def test_an_overlapping_route_is_blamed_only_on_the_host_where_the_probes_disappear(host, blamed):
    overlap = {"overlaps": (Step("route", "wrong", "a route overlaps", host, "delete it"),)}
    here, there = ({}, overlap) if host == "host2" else (overlap, {})
    found = judge(broken(here, there | seen(THERE, out=Seen(frozenset({"arrives"})))))
    assert found.verdict.endswith("the likely cause is that a route overlaps") == blamed
    assert (found.remedy == "delete it") == blamed


def dropped_by(text, *stages):
    """Return the evidence of a drop by the rule "... in chain CHAIN of table FAMILY TABLE"."""
    chain, _, _, family, table = text.split()[-5:]
    handle = 0 if text.startswith("policy") else -1
    return Seen(frozenset(stages), text, Rule(family, table, chain, handle=handle))


def test_drops_in_a_busy_uplinks_queue_are_not_blamed_for_a_closed_port():
    uplink = Device("eth0", root_qdisc="fq_codel", dropping=(Qdisc("fq_codel", "root", 9),))
    busy = {"survey": Survey({"underlay": uplink})}
    assert judge(broken(busy, busy | seen(THERE, out=Seen()))).verdict.endswith("is lost on the way")


@pytest.mark.parametrize(("chain", "blamed"), [("ip filter", True), ("ip6 filter", False)])
def test_missing_accept_rules_are_blamed_only_in_the_paths_address_family(chain, blamed):
    here = seen(HERE, out_bare=Seen(frozenset({"arrives", "routed"})))
    here |= {"rows": ("closed",), "closed_chains": {"closed": chain.split()[0]}}
    assert judge(broken(here)).verdict.endswith("closed") == blamed


def test_loss_is_not_blamed_on_the_mtu():
    found = judge(broken({"carried": 1400}, reply=Reply("answered", sent=40, lost=12)))
    assert found.verdict.startswith(
        "12 of 40 pings (30%) are lost: db answers only some packets; the cause is unknown"
    )
    assert judge(broken(reply=Reply("answered", sent=40, lost=1))).ok


@pytest.mark.parametrize(
    "dropped, remedy",
    [
        (RULE, "on host2, delete that rule, or accept UDP 4789 before it"),
        ("policy drop in chain INPUT of table ip filter", "on host2, accept UDP 4789 in that chain"),
    ],
)
def test_it_is_said_what_a_firewall_must_accept(dropped, remedy):
    assert judge(broken(there=seen(THERE, out=dropped_by(dropped, "arrives")))).remedy.startswith(
        f"{remedy}: "
    )


@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        ("'drop' in chain m_open of table inet meshd", "neither a published port"),
        ("'drop' in chain m_foreign of table bridge meshd-4790", "anti-spoofing"),
        ("'iifname @m_internal drop' in chain m_forward of table inet meshd", "the network is internal"),
        ("'tcp dport 7947 drop' in chain m_containers of table inet meshd", "gossip and tunnel ports"),
        ("'reject' in chain m_refuse of table inet meshd_services", "no ready backend"),
        ("'drop' in chain m_in4 of table bridge meshd_policy", "the network policy"),
        ("'drop' in chain m_out4 of table inet meshd_podpolicy", "a Kubernetes NetworkPolicy"),
        ("'drop' in chain m_leaving of table inet meshd", "the cause is unknown"),
    ],
)
def test_a_rule_of_meshds_own_is_explained_and_nobody_is_told_to_delete_it(rule, reason):
    found = judge(broken(seen(HERE, out_bare=dropped_by(rule))))
    assert found.verdict.startswith("meshd on host1 drops")
    assert reason in found.verdict
    assert "delete" not in found.remedy


@pytest.mark.parametrize(
    "chain", ["m_host of table inet meshd_names", "m_replies of table inet meshd_published"]
)
def test_a_rule_that_drops_as_part_of_normal_work_is_not_blamed(chain):
    found = judge(broken(seen(HERE, out_bare=dropped_by(f"'drop' in chain {chain}"))))
    assert found.verdict.startswith("db does not answer web; the cause is unknown")


@pytest.mark.parametrize(
    ("rule", "accepted"),
    [("ip saddr @banned reject with icmp port-unreachable", "ip saddr 192.0.2.1"), ("# match-set f2b src drop", "ip saddr 192.0.2.1"),
     ("ip saddr @banned udp dport 4789 drop", "udp dport 4789")],
)  # fmt: skip
def test_the_remedy_for_a_banned_host_accepts_its_address(rule, accepted):
    headers = {"arrives": ("192.0.2.1", "192.0.2.2", 4789)}
    came = Seen(frozenset({"arrives"}), f"'{rule}' in chain c", Rule("inet", "ban", "c", 1), headers=headers)
    assert judge(broken(there=seen(THERE, out=came))).remedy.endswith(f"inet ban c {accepted} accept'")


@pytest.mark.parametrize("routed", [True, False])
def test_ip_forwarding_is_blamed_only_if_the_host_routes_the_network(routed):
    here = {"survey": Survey(enable_forwarding="sysctl -w net.ipv4.ip_forward=1")}
    assert ("ip_forward is 0" in judge(broken(here, target=OUTSIDE, routed=routed)).verdict) == routed


def test_a_path_that_answers_is_fine_whatever_a_daemon_says():
    silent = {"h1": replace(HERE, rows=("fdb",)), "h2": NoAnswerReason("no daemon runs on host2", "start it")}
    found = judge(replace(PATH, facts=silent, reply=Reply("answered", full=True)))
    assert (found.ok, found.verdict, found.remedy) == (True, "web reaches db", "start it")
    assert [step.state for step in found.steps] == ["unknown", "ok"]


def test_a_silent_port_beside_a_working_path_may_be_a_firewall_or_a_frozen_daemon():
    silent = {
        "h1": HERE,
        "h2": NoAnswerReason("host2 is off or cut off", "see that host2 runs", timed_out=True),
    }
    found = judge(replace(PATH, facts=silent, reply=Reply("answered", full=True)))
    assert "blocked between host1 and host2, or meshd there is frozen" in found.steps[0].detail
    assert found.remedy.startswith("open UDP and TCP port")
    assert found.remedy.endswith("if that hangs, systemctl restart meshd")


def test_without_a_probe_nothing_is_claimed_that_was_not_seen():
    found = judge(PATH)
    assert (found.ok, found.verdict) == (True, "nothing wrong was found up to db")
    assert "as root on host1: meshctl trace web db" in found.remedy
    assert {step.state for step in found.steps[:-1]} == {"ok"}


@pytest.mark.parametrize(
    "stages, dropped, verdict",
    [
        ({"arrives"}, "", "host1 receives packets from web to 192.0.2.9 and does not forward them"),
        (
            {"arrives", "routed"},
            "",
            "the cause is unknown",
        ),
        ({"arrives", "routed"}, RULE, f"host1 drops packets from web to 192.0.2.9: {RULE}"),
        ({"arrives", "routed", "leaves"}, "", "192.0.2.9 does not answer web"),
    ],
)
def test_the_way_out_of_the_cluster_ends_at_the_host(stages, dropped, verdict):
    facts = replace(HERE, carried=0, seen={"out_bare": Seen(frozenset(stages), dropped)})
    found = judge(replace(PATH, target=OUTSIDE, facts={"h1": facts}, reply=SILENT))
    assert not found.ok
    assert verdict in found.verdict


def test_two_endpoints_of_one_host_need_no_tunnel():
    near = replace(DB, host="h1", host_name="host1")
    facts = replace(HERE, carried=0, seen={"out_bare": Seen(frozenset({"arrives"}), RULE)})
    found = judge(replace(PATH, target=near, facts={"h1": facts}, reply=SILENT))
    assert found.verdict == f"host1 drops packets from web to db: {RULE}"


def test_a_ping_tells_which_port_is_closed_in_which_direction():
    found = judge_hosts(PATH, endpoint=False)
    assert (found.ok, found.verdict) == (True, "host1 and host2 reach each other")
    assert [step.step for step in found.steps] == ["UDP 7947"] * 2 + ["UDP 4789"] * 2 + ["mtu"] * 2
    closed = judge_hosts(broken(seen(HERE, gossip_back=Seen())), endpoint=False)
    assert closed.verdict == "UDP 7947 from host2 to host1 is lost on the way"
    dropped = judge_hosts(broken(there=seen(THERE, out=Seen(frozenset({"arrives"}), RULE))), endpoint=False)
    assert dropped.verdict == f"host2 drops packets from host1 to host2: {RULE}"
    down = judge_hosts(broken(there=with_end(DB, up=False)), endpoint=True)
    assert down.verdict == "db's interface eth0 is down"
    answers = judge_hosts(PATH, endpoint=True)
    assert answers.verdict == "db answers host2"
    unsure = judge_hosts(broken(there={"answer": ""}), endpoint=True)
    assert (unsure.ok, unsure.verdict) == (True, "nothing wrong was found up to db")
    apart = judge_hosts(replace(PATH, overhead=0), endpoint=False)
    assert apart.steps[-1].detail == "not tried: no overlay has endpoints on both hosts"


def lines(verdict):
    return [f"{step.step}: {step.state} {step.host}".strip() for step in verdict.steps]


ALL_STEPS = [
    "interface: ok host1", "interface: ok host2", "record: ok", "kernel: ok host1",
    "kernel: ok host2", "UDP 4789: ok host2", "UDP 4789: ok host1", "answer: ok host2", "mtu: ok host1", "mtu: ok host2",
    "reply: unknown host1",
]  # fmt: skip
NEAR = replace(DB, host="h1", host_name="host1")
NOT_SENT, NOT_TAKEN = Seen(frozenset({"sent"}), RULE), Seen(frozenset({"arrives"}), RULE)


def test_steps_are_in_the_order_of_a_packets_way():
    found = judge(replace(PATH, port=80))
    assert lines(found) == ALL_STEPS
    assert found.verdict == "nothing wrong was found up to db port 80"
    assert found.remedy == "for a proof, as root on host1: meshctl trace web db --port 80"
    assert judge(PATH).remedy == "for a proof, as root on host1: meshctl trace web db"


@pytest.mark.parametrize(
    ("path", "steps"),
    [
        (replace(PATH, facts={"h1": HERE, "h2": NoAnswerReason("off")}),
         ["interface: ok host1", "kernel: ok host1", "UDP 4789: ok host1", "mtu: ok host1", "daemon: wrong host2"]),
        (replace(PATH, facts={"h1": NoAnswerReason("off"), "h2": HostEvidence(VERSIONS)}), ["kernel: ok host2", "daemon: wrong host1"]),
        (replace(PATH, target=NEAR, facts={"h1": NoAnswerReason("off")}), ["daemon: wrong host1"]),
        (broken({"checksums": "wrong", **seen(HERE, out_bare=CAME)}, target=NEAR), ["interface: ok host1", "kernel: ok host1"]),
        (broken(seen(HERE, back_bare=NOT_TAKEN), target=OUTSIDE), ["interface: ok host1", "kernel: ok host1", "firewall: wrong host1"]),
        (broken(seen(HERE, out_bare=LEFT), target=OUTSIDE), ["interface: ok host1", "kernel: ok host1", "outside: ok host1"]),
        (broken(seen(HERE, out_bare=NOT_TAKEN), target=OUTSIDE), ["interface: ok host1", "kernel: ok host1", "firewall: wrong host1"]),
        (replace(PATH, facts={"h1": HostEvidence(VERSIONS), "h2": HostEvidence({"aa": (0, 3)})}), ["record: ok", "kernel: ok host1", "kernel: ok host2"]),
    ],
    ids=["to silent", "from silent", "one silent host", "one host", "nothing seen", "leaves", "dropped", "just detached"],
)  # fmt: skip
def test_there_is_no_step_for_what_is_not_known_or_not_on_the_way(path, steps):
    assert lines(judge(path))[:-1] == steps


@pytest.mark.parametrize(
    ("path", "step", "remedy"),
    [
        (broken(with_end(WEB, up=False)), "interface: wrong host1", "namespace on host1: ip link set eth0 up"),
        (broken({"versions": {"aa": (0, 3)}}), "record: wrong host1", "on host1: meshctl ping host2"),
        (broken(there={"rows": ("fdb",)}), "kernel: wrong host2", "on host2: meshctl diff; meshctl status"),
        (broken(seen(HERE, out=NOT_SENT), seen(THERE, out=Seen())), "firewall: wrong host1", "accept UDP 4789 before it"),
        (broken(there=ARRIVES), "probes: wrong host2", "on host2 with `meshctl capture bb`"),
        (broken(seen(HERE, sealed_out=NOT_SENT, out=Seen()), seen(THERE, out=Seen()), wireguard_port=17947),
         "firewall: wrong host1", "accept UDP 17947 before it"),
        (broken(there={"answer": "silent"}, port=80), "answer: wrong host2", "output and input chains"),
        (broken(there={"answer": "refused"}, port=80), "port: wrong host2", "and not on 127.0.0.1"),
        (broken(there={"carried": 1499}), "mtu: wrong host2", recreate_advice("blue", "set `mtu = 1449`")),
    ],
)  # fmt: skip
def test_one_fault_makes_one_step_wrong(path, step, remedy):
    found = judge(replace(path, reply=None))
    assert [line for line in lines(found) if "wrong" in line] == [step]
    assert found.remedy.endswith(remedy)


def test_an_answer_that_says_nothing_of_large_packets_is_a_proof():
    found = judge(broken(reply=Reply("answered"), port=80))
    assert (found.ok, found.verdict, found.remedy) == (True, "web reaches db port 80", "")


@pytest.mark.parametrize(
    ("path", "endpoint", "steps"),
    [
        (replace(PATH, source=replace(WEB, host_state="left")), True, ["member: wrong host1"]),
        (
            replace(PATH, facts={"h1": HostEvidence(), "h2": NoAnswerReason("off")}),
            False,
            ["daemon: wrong host2", "untested: warn host1"],
        ),
        (
            replace(PATH, facts={"h1": HostEvidence(seen={"gossip_out": NOT_SENT})}),
            False,
            ["firewall: wrong host1"],
        ),
        (
            replace(PATH, facts={"h2": HostEvidence(carried=1400)}),
            False,
            ["mtu: wrong host2", "untested: warn host2"],
        ),
        (
            replace(PATH, facts={"h1": HostEvidence(), "h2": HostEvidence(answer="silent")}),
            False,
            ["untested: warn host1", "untested: warn host2"],
        ),
        (
            replace(PATH, target=NEAR, facts={"h1": HostEvidence(answer="silent")}),
            True,
            ["answer: wrong host1"],
        ),
    ],
)
def test_a_ping_names_the_one_fault_that_it_knows(path, endpoint, steps):
    assert lines(judge_hosts(path, endpoint=endpoint)) == steps


def test_of_many_faults_each_has_its_step_and_the_first_is_the_verdict():
    faults = {"rows": ("fdb",), "carried": 1400, "checksums": "wrong", "answer": "silent"}
    here, there = ({**faults, **with_end(end, up=False), "versions": {end.id: (0, 1)}} for end in (WEB, DB))
    found = judge(broken(here, there, reply=Reply("unreachable")))
    assert [f"{step.step} {step.host[-1]}" for step in found.steps if step.state == "wrong"] == [
        "interface 1", "interface 2", "record 1", "record 2", "kernel 1", "kernel 2", "route 1", "checksums 1", "checksums 2",
        "reply 1",
    ]  # fmt: skip
    assert found.verdict == "web's interface eth0 is down"


def test_of_two_silent_daemons_on_a_path_that_answers_the_far_one_has_the_remedy():
    facts = {"h1": NoAnswerReason("off", "start here"), "h2": NoAnswerReason("off", "start there")}
    found = judge(broken(facts=facts, reply=Reply("answered")))
    assert (lines(found)[:-1], found.remedy) == (
        ["daemon: unknown host1", "daemon: unknown host2"],
        "start there",
    )


def test_an_encrypted_tunnel_and_what_is_inside_are_followed_both_ways():
    path = broken(
        seen(HERE, sealed_out=LEFT), seen(THERE, sealed_out=CAME, sealed_back=LEFT), wireguard_port=17947
    )
    assert [line for line in lines(judge(path)) if line.startswith("UDP")] == [
        "UDP 17947: ok host2", "UDP 4789: ok host2", "UDP 17947: wrong",
    ]  # fmt: skip


def test_a_missing_packet_trace_is_no_evidence_of_a_closed_port():
    narrow = judge_hosts(broken({"carried": 1400}, {"seen": {}}, reply=None), endpoint=False)
    assert narrow.verdict == "the path from host1 to host2 carries 1400 bytes, and blue needs 1500"
    assert (
        "the cause is unknown: host2 delivered no packet trace" in judge(broken(there={"seen": {}})).verdict
    )


def test_measured_loss_is_not_blamed_on_a_closed_port():
    here = seen(HERE, out=replace(LEFT, counts={"leaves": 32}))
    there = seen(THERE, out=replace(CAME, counts={"arrives": 20}), gossip_out=Seen())
    found = judge_hosts(broken(here, there, reply=None), endpoint=False)
    assert found.verdict == "the network from host1 to host2 loses 12 of 32 tunnel packets"


def test_a_few_lost_datagrams_do_not_prove_that_a_port_is_closed():
    here, there = seen(HERE, gossip_out=replace(LEFT, counts={"leaves": 1})), seen(THERE, gossip_out=Seen())
    found = judge_hosts(broken(here, there, reply=None), endpoint=False)
    assert "either the port is closed or the network loses packets" in found.verdict


@pytest.mark.parametrize(("name", "carrier"), [("br-1", True), ("br-1", False), ("eth0", True)])
def test_unanswered_arp_on_another_local_device_is_blamed_on_its_route(name, carrier):
    subnet = "192.0.2.0/24"
    route = Route(
        OUTSIDE.ip, "unicast", name, "", subnet, subnet=subnet, subnet_device=name, neighbour="failed"
    )
    survey = Survey({"underlay": Device("eth0"), "uplink": Device(name, carrier=carrier)}, {"out": route})
    found = judge(broken({"survey": survey, **seen(HERE, out_bare=LEFT)}, target=OUTSIDE))
    assert found.verdict.startswith(f"the likely cause is host1's route {subnet} on br-1") == (name == "br-1")
    assert ("that machine is off" in found.verdict) == (name == "eth0")


@pytest.mark.parametrize(("kind", "cable"), [("", True), ("veth", True), ("tun", False), ("bond", False)])
def test_only_a_nic_has_a_cable_and_the_rule_that_selects_a_dead_link_is_named(kind, cable):
    route = Route(OUTSIDE.ip, "unicast", "up0", prefix="0.0.0.0/0", table=52, rule=5270)
    survey = Survey({"uplink": Device("up0", carrier=False, kind=kind)}, {"out": route})
    found = judge(broken({"survey": survey, **seen(HERE, out_bare=LEFT)}, target=OUTSIDE))
    assert found.verdict.endswith("which ip rule 5270 selects), but up0 has no carrier")
    assert ("cable" in found.remedy) == cable


@pytest.mark.parametrize(
    ("source", "addresses", "blamed"),
    [("192.0.2.77", ("192.0.2.1",), True), ("192.0.2.1", ("192.0.2.1",), False), (WEB.ip, ("192.0.2.1",), False), ("192.0.2.77", (), False)],
    ids=["stale", "masqueraded", "routed", "older host"],
)  # fmt: skip
def test_source_nat_is_blamed_only_if_the_host_lacks_the_address(source, addresses, blamed):
    left = replace(LEFT, headers={"arrives": (WEB.ip, OUTSIDE.ip, 0), "leaves": (source, OUTSIDE.ip, 0)})
    survey = Survey(routes={"out": Route(OUTSIDE.ip, "unicast", "eth0")}, addresses=addresses)
    found = judge(broken({"survey": survey, **seen(HERE, out_bare=left)}, target=OUTSIDE))
    assert ("host1 does not have that address" in found.verdict) == blamed


@pytest.mark.parametrize(
    ("ports", "command"),
    [((40000, 40009), "sysctl -w 'net.ipv4.ip_local_port_range=32768 60999'"), ((1024, 65535), "")],
)
def test_a_port_range_that_is_used_up_is_widened_only_if_it_is_narrow(ports, command):
    found = judge(broken(reply=Reply("unreachable"), port=80, inside={WEB.id: Survey(exhausted_ports=ports)}))
    assert found.verdict.startswith("web has no free source port")
    assert next(step.command for step in found.steps if step.state == "wrong") == command


@pytest.mark.parametrize(
    ("inside", "warning"),
    [
        ({}, "it may be frozen"),
        ({DB.id: Survey(unaccepted=2)}, "2 in its accept queue"),
        ({DB.id: Survey()}, ""),
    ],
)
def test_an_ignored_connection_is_a_warning_unless_the_accept_queue_is_seen_to_drain(inside, warning):
    found = judge(broken(reply=Reply("answered", ignored=True), port=80, inside=inside))
    assert found.ok
    assert [warning in step.detail for step in found.steps if step.state == "warn"] == [True] * bool(warning)


@pytest.mark.parametrize(("by_address", "accepted"), [(True, "-s 192.0.2.1"), (False, "-p udp --dport 4789")])
def test_the_remedy_for_a_ban_in_iptables_legacy_accepts_the_address(by_address, accepted):
    came = Seen(frozenset({"arrives"}), headers={"arrives": ("192.0.2.1", "192.0.2.2", 4789)})
    survey = Survey(legacy=(Rule("iptables-legacy", "filter", "INPUT", 1, by_address),))
    found = judge(broken(there={**seen(THERE, out=came), "survey": survey}))
    assert found.remedy.endswith(f"-I INPUT {accepted} -j ACCEPT")


BRIDGED = Seen(frozenset({"port_in", "port_out"}))
DB_PORT = Survey({f"port {DB.id}": Device("mhbb")})


@pytest.mark.parametrize(
    ("here", "there"),
    [
        ({"out_bare": BRIDGED, "out_container": LEFT}, {}),
        ({"out_bare": BRIDGED}, {"out_bare": BRIDGED}),
        (
            {"out_bare": replace(BRIDGED, dropped="drop", dropped_by=Rule("inet", "meshd", "m_replies", 1))},
            {},
        ),
    ],
    ids=["not seen to arrive", "not seen to be answered", "after a routine drop"],
)
def test_missing_packets_are_a_fault_only_if_they_are_probes(here, there):
    path = broken(seen(HERE, **here), {**seen(THERE, **there), "survey": DB_PORT}, reply=None)
    assert not judge(path).ok
    assert judge(replace(path, passive=True)).ok


@pytest.mark.parametrize(
    ("flow", "words"),
    [
        (replace(BRIDGED, dropped=RULE), RULE),
        (Seen(frozenset({"port_in", "arrives"})), "iptables-legacy"),
    ],
)
def test_an_applications_packets_that_stop_on_a_host_are_a_fault(flow, words):
    there = {
        **seen(THERE, out_bare=flow),
        "survey": Survey(legacy=(Rule("iptables-legacy", "filter", "FORWARD"),)),
    }
    assert words in judge(broken(there=there, reply=None, passive=True, subnet="10.1.0.0/24")).verdict


@pytest.mark.parametrize(
    ("dropped", "table", "remote", "ok"),
    [
        ("drop", "meshd_policy", True, True),
        ("ct state invalid drop", "other", True, True),
        ("ip saddr 10.1.0.3 drop", "other", True, False),
        ("ct state invalid drop", "other", False, False),
    ],
)
def test_a_stateful_filter_may_drop_the_answers_to_probes_from_the_targets_host(dropped, table, remote, ok):
    answers = Seen(frozenset({"port_in"}), dropped, dropped_by=Rule("bridge", table, "forward", 1))
    assert judge(broken(seen(HERE, back_bare=answers), reply=None, passive=True, remote=remote)).ok == ok


@pytest.mark.parametrize(
    ("device", "source", "ok"),
    [("mox1", "10.1.0.9", True), ("eth0", "10.1.0.9", False), ("mox1", DB.ip, False)],
)
def test_a_backends_answers_may_leave_through_an_attached_hosts_device(device, source, ok):
    headers = {"arrives": (DB.ip, WEB.ip, 1), "leaves": (source, WEB.ip, 1)}
    answers = Seen(
        frozenset({"port_in", "arrives", "routed", "leaves"}), devices={"leaves": device}, headers=headers
    )
    assert judge(broken(seen(HERE, back_bare=answers), reply=None, subnet="10.1.0.0/24")).ok == ok


@pytest.mark.parametrize(("arrived", "ok"), [(40, True), (32, True), (20, False)])
def test_another_traces_tunnel_probes_do_not_count_as_lost(arrived, ok):
    here = seen(HERE, out=replace(LEFT, counts={"leaves": 64}))
    there = seen(THERE, out=replace(CAME, counts={"arrives": arrived}))
    assert judge(broken(here, there, reply=None)).ok == ok


@pytest.mark.parametrize(("device", "blamed"), [("mox1", False), ("eth0", True)])
def test_a_local_address_is_no_conflict_on_an_attached_hosts_own_device(device, blamed):
    route = Route(DB.ip, "local", "lo", subnet_device=device)
    survey = Survey({"bridge": Device("mo1")}, {f"to {DB.id}": route})
    found = judge(broken(there={"answer": "silent", "survey": survey}, reply=None, port=80))
    assert ("host2 has the address 10.1.0.3 itself" in found.verdict) == blamed


@pytest.mark.parametrize(("asked", "words"), [(WEB.ip, "db sends no answer"), ("10.1.0.9", "asks in vain")])
def test_an_arp_request_that_the_bridge_answers_is_not_blamed(asked, words):
    flows = seen(THERE, out_bare=BRIDGED, back_arp=Seen(unresolved=(asked,)))
    assert words in judge(broken(there={**flows, "survey": DB_PORT}, subnet="10.1.0.0/24")).verdict


@pytest.mark.parametrize("overflowed", ["host1", "host2"])
def test_probes_that_an_incomplete_packet_trace_lacks_are_not_blamed_on_a_firewall(overflowed):
    here = seen(HERE, out=replace(LEFT, overflowed=overflowed == "host1"))
    there = seen(THERE, out=Seen(), back=replace(LEFT, overflowed=overflowed == "host2"))
    found = judge(broken(here, there, reply=None, passive=True))
    warnings = [step.step for step in found.steps if step.state == "warn"]
    assert (found.ok, warnings) == ((True, ["overflow"]) if overflowed == "host2" else (False, []))
