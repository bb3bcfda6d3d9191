"""The record of denied flows and the suggested rules, on hosts in memory."""

import ipaddress
import itertools
import random
import shlex

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.elements import DynamicElementStats
from meshd.core.state.compose import PROJECT, SERVICE
from meshd.features.endpoints.detach import detach
from meshd.features.flows.tracked import TrackingSetReader
from meshd.features.policy.audit import history, internaldomains, recorder
from meshd.features.policy.audit.recorder import DeniedFlowRecorder
from meshd.features.policy.domains.lookups import EndpointDnsAnswers
from meshd.features.policy.model.decide import decide_flow_verdict
from meshd.features.policy.model.peers import peer_from_address, peer_from_endpoint
from meshd.features.policy.model.selectors import parse_port
from meshd.features.policy.nftables import groups
from meshd.features.policy.nftables.chains import DENIED_S, IN, OUT, OUTCOMES
from meshd.model import Kind, Version
from tests.support.attaching import ask, made
from tests.support.lookups import log_reply
from tests.support.policy_site import PolicySite
from tests.support.world import attach

VRRP = "224.0.0.18"


def packed(text):
    return ipaddress.ip_address(text).packed


def composed(project, service):
    return {PROJECT: project, SERVICE: service}


class Audit(PolicySite):
    """Two hosts that audit the network blue. ``send`` does what their kernels would."""

    async def start(self):
        await made(self.cluster)
        self.id, self.sets, self.cookies = self.cluster.networks.named("blue"), {}, itertools.count(100)
        for host in self.world.hosts:
            self._fake_kernel(host, self.sets.setdefault(host.me, {}))
        await self.isolate(ingress=True, egress=True, audit=True)
        return self

    def _fake_kernel(self, host, found):
        async def learned(tables, name):
            age = {key: self.world.time - last for key, (_, last) in found.items() if key.set == name}
            return {key: DynamicElementStats(found[key][0], DENIED_S - idle) for key, idle in age.items()}

        async def unlearn(tables, elements):
            for each in elements:
                del found[each]

        host.reconciler.learned, host.reconciler.unlearn = learned, unlearn

    async def add(self, name, labels=None, host=0, **more):
        request = ask("blue", next(self.cookies), name=name, labels=labels or {}, **more)
        return await attach(self.world.hosts[host], request)

    async def end(self, attached):
        await detach(self.world.named(attached.endpoint.host).features.endpoints.ctx, attached.id)

    def send(self, source, destination, port, *, audit=True):
        """Each end is an attached endpoint or an address."""
        ports = parse_port(port)
        ips = [packed(end) if isinstance(end, str) else end.endpoint.ips[0] for end in (source, destination)]
        service = ports.protocol_number(4), ports.first
        if groups.is_multicast_or_broadcast(self.cluster.networks[self.id], ips[1]):
            for id_, each in self.cluster.endpoints.items():
                if id_ != source.id:
                    self._count(id_, each.host, "audited_group4", source.endpoint.mac, ips[1], *service)
        for end, way, ip in ((source, OUT, ips[1]), (destination, IN, ips[0])):
            if not isinstance(end, str):
                name, rest = ("denied4", service) if ports.first else ("denied_portless4", service[:1])
                self._count(end.id, end.endpoint.host, name, OUTCOMES[way, audit], ip, *rest)

    def _count(self, id_, host, name, *fields):
        tables, found = self.world.named(host).features.policy.enforcer.tables, self.sets[host]
        tables.take_changes()
        key = tables.key(name, names.veth(id_), *fields)
        found[key] = found.get(key, (0,))[0] + 1, self.world.time

    def passes(self, source, destination, port):
        """Return whether a rule allows a flow."""
        network, policy = self.cluster.networks[self.id], self.cluster.features.policy.policies.of(self.id)
        ends = [
            peer_from_address(network, packed(end))
            if isinstance(end, str)
            else peer_from_endpoint(end.endpoint, end.endpoint.ips[0])
            for end in (source, destination)
        ]
        if groups.is_multicast_or_broadcast(network, ends[1].ip):
            return groups.may_send_to_group(policy, ends[0], ends[1].ip, *parse_port(port)[:2])
        return bool(decide_flow_verdict(policy, *ends, *parse_port(port)[:2]).rules)

    async def denied(self):
        return await self.ok("GET", "policy/denied")

    async def flows(self, direction="ingress"):
        return [each for each in (await self.denied())["flows"] if each["direction"] == direction]

    async def recent(self):
        """Return the state and the packet counts of each row of `meshctl flows`."""
        flows = (await self.ok("GET", "flows"))["flows"]
        return [(each["state"], each["denied_packets"], each["audited_packets"]) for each in flows]

    async def take_suggestions(self):
        rules = {tuple(shlex.split(each["remedy"])[5::2]) for each in (await self.denied())["flows"]} - {()}
        for rule in rules:
            await self.allow(*rule)
        return rules


@pytest.fixture
async def site():
    return await Audit().start()


# The name and the labels of a workload's replicas.
WORKLOADS = [
    ("web", composed("shop", "web")),
    ("web", composed("blog", "web")),
    ("db", {**composed("shop", "db"), "app": "db"}),
    ("api", {"app": "api", "env": "prod"}),
    ("api", {"app": "api", "env": "dev"}),
    ("store", {"app": "db", "tier": "data"}),
    ("cache", {"app": "cache", "tier": "data"}),
    ("lone", {}),
    ("tool", {"env": "prod"}),
    ("host", {}),
]
PORTS = ("80", "5432", "53/udp", "icmp", "112/ip", "47/ip")
ADDRESSES = [f"203.0.113.{n}" for n in range(1, 7)] + ["10.1.0.1"]
GROUPS = [VRRP, "239.1.1.1", "10.1.0.255"]


@pytest.mark.parametrize("seed", [1, *(pytest.param(each, marks=pytest.mark.long) for each in range(2, 12))])
async def test_the_suggested_rules_allow_the_audited_flows_and_no_others(site, seed):
    rng, replicas = random.Random(seed), []
    await site.ok(
        "POST", "services", {"network": "blue", "name": "s", "ports": ["9"], "selector": ["tier=data"]}
    )
    for number, (name, labels) in enumerate(WORKLOADS):
        names_ = [f"{name}-{number}-{n}" for n in (1, 2)] if "app" in labels or PROJECT in labels else [name]
        replicas.append([await site.add(each, labels, rng.randrange(2), aliases=(name,)) for each in names_])
    inside, outside = range(len(replicas)), [*ADDRESSES, *GROUPS]
    pairs = [*itertools.product(inside, [*inside, *outside]), *itertools.product(ADDRESSES, inside)]
    everything = [(*pair, port) for pair in pairs for port in PORTS]
    audited = {*rng.sample(everything, 40), *((3, each, "80") for each in ADDRESSES[:5])}

    def ends(flow, pick):
        return [end if isinstance(end, str) else pick(replicas[end]) for end in flow[:2]]

    for flow in sorted(audited, key=str):
        site.send(*ends(flow, lambda some: some[0]), flow[2])
    site.world.time += 1
    for some in rng.sample(replicas, 3):
        for each in some:
            await site.end(each)
    await site.take_suggestions()
    assert {flow for flow in everything if site.passes(*ends(flow, rng.choice), flow[2])} == audited
    assert await site.denied() == {"flows": [], "warnings": [], "guessed": False}


async def test_a_flow_keeps_its_labels_and_times_when_its_address_passes_to_another_endpoint(site):
    db, job = await site.add("db", {"app": "db"}, 1), await site.add("job", {"app": "backup"})
    start = site.cluster.clock.wall_ms() / 1000
    for _ in range(2):
        await site.denied()
        site.send(job, db, "5432")
        site.world.time += 100
    await site.end(job)
    site.world.time += 1
    stranger = await site.add("stranger", ips=(str(ipaddress.ip_address(job.endpoint.ips[0])),))
    site.send(stranger, db, "22")
    site.world.time += 1
    for direction in ("ingress", "egress"):
        keys = "from", "from_labels", "port", "packets", "first_seen", "last_seen"
        assert [[flow[key] for key in keys] for flow in await site.flows(direction)] == [
            ["job", ["app=backup"], "5432/tcp", 2, start, start + 100],
            ["stranger", [], "22/tcp", 1, start + 201, start + 201],
        ]
    site.world.time += history.KEPT_S
    assert not await site.flows()


async def test_a_flow_waits_for_labels_that_arrive_after_its_first_packet(site):
    db, job = await site.add("db"), await site.add("job")
    item = site.cluster.store.get(Kind.ENDPOINT, job.id)

    def publish(step, **fields):
        version = Version(item.version.incarnation, item.version.counter + step, item.version.writer)
        return site.cluster.writer.commit(
            [replace(item, version=version, body=replace(job.endpoint, **fields))]
        )

    await publish(1, labels_pending=True)
    site.send(job, db, "5432")
    assert [each["remedy"] for each in await site.flows()] == [""]
    await publish(2, labels=("app=backup",))
    assert [(each["from_selector"], each["packets"]) for each in await site.flows()] == [("app=backup", 1)]


async def test_runs_of_a_job_share_a_rule_although_their_other_labels_differ(site):
    db = await site.add("db")
    for run in "12":
        site.send(await site.add(f"job{run}", {"app": "backup", "run": run}), db, "5432")
    assert await site.take_suggestions() == {("app=backup", "db", "5432")}


async def test_a_call_to_a_compose_service_is_allowed_for_its_project_only(site):
    caller = await site.add("shop-worker-1", composed("shop", "worker"))
    other = await site.add("blog-web-1", composed("blog", "web"), aliases=("web",))
    await site.ok("POST", "services", {"network": "blue", "name": "web", "ports": ["80:8000"]})
    (id_,) = site.cluster.features.services.service_table
    item = site.cluster.store.get(Kind.SERVICE, id_)
    version = item.version._replace(counter=item.version.counter + 1)
    await site.cluster.writer.commit(
        [replace(item, version=version, body=replace(item.body, owner="shop/web"))]
    )
    site.send(caller, str(ipaddress.ip_address(item.body.ips[0])), "80")
    assert [(each["to"], each["port"]) for each in await site.flows("egress")] == [("web", "80/tcp")]
    ((_, to, port),) = await site.take_suggestions()
    assert (to, port) == (f"{PROJECT}=shop,{SERVICE}=web", "8000")
    assert not await site.flows("egress")
    assert not site.passes(caller, other, "8000")


async def test_all_backends_of_a_service_are_allowed_if_one_was_called_on_its_port(site):
    web, old = await site.add("web"), await site.add("old", {"app": "db", "version": "1"})
    await site.add("new", {"app": "db", "version": "2"})
    await site.ok(
        "POST", "services", {"network": "blue", "name": "sql", "ports": ["1:2"], "selector": ["app=db"]}
    )
    site.send(web, old, "2")
    site.send(web, old, "22")
    assert await site.take_suggestions() == {("web", "app=db", "2"), ("web", "app=db,version=1", "22")}


async def test_outside_is_only_offered_and_an_unassigned_address_gets_no_rule(site):
    web = await site.add("web")
    for each in (*ADDRESSES[:4], "10.1.0.77"):
        site.send(each, web, "80")
    flows = await site.flows()
    assert [each["remedy"].split()[5:6] for each in flows] == [[], *([each] for each in ADDRESSES[:4])]
    assert flows[1]["wider_remedy"] == "meshctl policy allow blue --from outside --to web --port 80"


async def test_a_scan_displaces_only_its_own_flows_and_the_gap_is_reported(site, monkeypatch):
    monkeypatch.setattr(history, "FLOWS_MAX", 20)
    db, web, scanner = await site.add("db"), await site.add("web", host=1), await site.add("scanner", host=1)
    site.send(web, db, "5432")
    for run in range(25):
        job = await site.add(f"job{run}", {"app": "backup"}, 1)
        site.send(job, db, "5432")
    found = await site.denied()
    assert not found["warnings"]
    assert sum(each["packets"] for each in found["flows"]) == 2 * 26
    site.world.time += 1
    for port in range(1, 100):
        site.send(scanner, db, str(port))
    assert "host1 had no room for some denied flows of blue" in (await site.denied())["warnings"][0]
    assert len(await site.flows()) <= 20
    assert {each["from_selector"] for each in await site.flows()} == {"web", "app=backup", "scanner"}


async def test_long_labels_count_against_the_size_limit(site, monkeypatch):
    monkeypatch.setattr(history, "BYTES_MAX", 10_000)
    web = await site.add("web", dict.fromkeys("abcde", "x" * 200))
    for port in range(1, 50):
        site.send(web, ADDRESSES[0], str(port))
    assert 0 < len(await site.flows("egress")) < 10


@pytest.mark.parametrize("damage", [None, b"", b'{"version": 2}', b"\xff\0"])
async def test_the_history_survives_a_restart_and_a_damaged_file_is_set_aside(site, tmp_path, damage):
    cluster = site.cluster
    cluster.settings = replace(cluster.settings, host=replace(cluster.settings.host, state_dir=str(tmp_path)))
    site.send(await site.add("web", {"app": "web"}), VRRP, "112/ip")

    async def one_life():
        own = DeniedFlowRecorder(
            cluster.features.policy.policy_ctx,
            cluster.features.policy.enforcer,
            cluster.features.policy.domain_rules,
            cluster.features.policy.remote_ports,
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(own.run)
            await trio.testing.wait_all_tasks_blocked()
            await own.read()
            nursery.cancel_scope.cancel()
        return own.history.flows

    before = await one_life()
    assert before
    if damage is not None:
        (tmp_path / recorder.FILE).write_bytes(damage)
    assert await one_life() == (before if damage is None else {})
    assert damage is None or (tmp_path / "denied-flows.replaced").read_bytes() == damage


@pytest.mark.parametrize(("small", "saved"), [(1000, True), (0, False)])
async def test_a_new_flow_is_saved_at_once_unless_the_list_is_large(
    site, tmp_path, monkeypatch, small, saved
):
    monkeypatch.setattr(recorder, "SMALL", small)
    cluster, file = site.cluster, tmp_path / recorder.FILE
    cluster.settings = replace(cluster.settings, host=replace(cluster.settings.host, state_dir=str(tmp_path)))
    web, own = (
        await site.add("web", {"app": "web"}),
        DeniedFlowRecorder(
            cluster.features.policy.policy_ctx,
            cluster.features.policy.enforcer,
            cluster.features.policy.domain_rules,
            cluster.features.policy.remote_ports,
        ),
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(own.run)
        await trio.testing.wait_all_tasks_blocked()
        await own.read()
        site.send(web, VRRP, "112/ip")
        await own.read()
        assert (len(own.history.flows), file.exists() and b"112" in file.read_bytes()) == (1, saved)
        nursery.cancel_scope.cancel()
    assert b"112" in file.read_bytes()


async def test_a_host_that_does_not_answer_is_named_although_its_endpoints_have_ended(site):
    site.world.down = {site.world.hosts[1].me}
    assert "no answer from host2" in (await site.denied())["warnings"][0]


async def test_each_name_that_the_caller_looked_up_is_suggested_instead_of_the_address(site):
    worker, other = await site.add("worker"), await site.add("other")
    for name in ("pay.example.com", "auth.example.com", "*.example.com"):
        log_reply(site.cluster, worker.id, f"{name} A 203.0.113.1")
    for caller in (worker, other):
        site.send(caller, "203.0.113.1", "443")
    assert await site.take_suggestions() == {
        ("worker", "domain:pay.example.com", "443"),
        ("worker", "domain:auth.example.com", "443"),
        ("other", "203.0.113.1", "443"),
    }
    assert not await site.flows("egress")
    site.send(worker, "203.0.113.1", "443")  # the rules do not cover a lookup that came before them
    assert [each["to_selector"] for each in await site.flows("egress")] == ["203.0.113.1"]


async def call_by_name(site, caller, name, ip, port):
    """Call an address that a name has led to. Return the commands of the resulting alarms."""
    rules = site.cluster.features.policy.domain_rules
    rules.lookups.setdefault(caller.id, EndpointDnsAnswers()).add(packed(ip), name, site.world.time + 30)
    site.send(caller, ip, port)
    return await alarm_remedies(site)


async def alarm_remedies(site):
    await site.cluster.features.policy.recorder.read_and_report()
    return [
        each.remedy for each in site.cluster.alarms.active() if each.kind == internaldomains.INTERNAL_DOMAIN
    ]


async def test_an_internal_address_is_suggested_as_an_internal_domain(site):
    worker = await site.add("worker")
    log_reply(site.cluster, worker.id, "nas.example.com A 172.31.0.1")
    site.send(worker, "172.31.0.1", "443")
    assert await site.take_suggestions() == {("worker", "internal-domain:nas.example.com", "443")}
    assert not await site.flows("egress")


@pytest.mark.parametrize("end", ["advice", "address rule", "rule removed", "a day"])
async def test_internal_domain_alarm_repeats_the_rule_for_the_exact_name_until_it_is_settled(site, end):
    worker = await site.add("worker")
    made = await site.allow("*", "domain:*.example.com", "443", "53/udp")
    assert await call_by_name(site, worker, "nas.example.com", "172.31.0.1", "443") == [
        "meshctl policy allow blue --from '*' --to internal-domain:nas.example.com --port 443 --port 53/udp"
    ]
    if end == "advice":
        await site.allow("*", "internal-domain:nas.example.com", "443", "53/udp")
    elif end == "address rule":
        await site.allow("worker", "172.31.0.0/24")
    elif end == "rule removed":
        await site.ok("DELETE", f"policy/entries/{made['entries'][0]['id']}")
    else:
        site.world.time += internaldomains.SHOWN_S - 1
        assert await alarm_remedies(site)
        site.world.time += 2
    assert not await alarm_remedies(site)


@pytest.mark.parametrize(("caller", "name", "ip", "port"), [
    ("other", "nas.example.com", "172.31.0.1", "443"), ("worker", "nas.example.com", "172.31.0.1", "22"),
    ("worker", "nas.example.org", "172.31.0.1", "443"), ("worker", "www.example.com", "203.0.113.1", "443"),
    ("worker", "*.example.com", "172.31.0.1", "443"),
])  # fmt: skip
async def test_internal_domain_alarm_ignores_flows_that_are_denied_for_other_reasons(
    site, caller, name, ip, port
):
    await site.allow("worker", "domain:*.example.com", "443")
    assert not await call_by_name(site, await site.add(caller), name, ip, port)


@pytest.fixture
def no_connections(monkeypatch):
    monkeypatch.setattr(TrackingSetReader, "_dump", lambda *_: {})


async def test_flows_count_the_packets_of_their_period_and_denied_lists_all(site, no_connections):
    db = await site.add("db", host=1)
    counts = []
    for _ in range(6):
        for _ in range(10):
            site.send("203.0.113.9", db, "5432")
        counts += await site.recent()
        site.world.time += 70
    assert counts == [("audit", 0, packets) for packets in (10, 20, 30, 30, 30, 30)]
    site.world.time += 120
    assert await site.recent() == []
    assert [each["packets"] for each in await site.flows()] == [60]


async def test_flows_count_only_the_verdict_that_the_policy_gives_now(site, no_connections):
    db = await site.add("db", host=1)
    for _ in range(5):
        site.send("203.0.113.9", db, "5432")
    await site.isolate(ingress=True)
    site.send("203.0.113.9", db, "5432", audit=False)
    assert await site.recent() == [("denied", 1, 0)]
    await site.isolate(ingress=True, pause=True)
    assert await site.recent() == [("audit", 0, 5)]


async def test_replicas_that_are_audited_and_enforced_have_separate_counts(site, no_connections):
    audited = await site.add("db1", composed("shop", "db"))
    enforced = await site.add("db2", composed("shop", "db"), host=1)
    await site.isolate(select="db2", ingress=True)
    for _ in range(5):
        site.send("203.0.113.9", audited, "5432")
    site.send("203.0.113.9", enforced, "5432", audit=False)
    assert await site.recent() == [("denied", 1, 5)]


def test_a_restored_flow_counts_only_its_last_packet_as_recent():
    kept, flow, seen = history.DeniedFlowHistory(), object(), history.Seen(500, first=0, last=1000)
    assert [kept.recent_packets(flow, seen, now) for now in (1100, 1200)] == [1, 0]
