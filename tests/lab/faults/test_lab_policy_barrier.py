"""An isolated endpoint stays closed while another program flushes the nftables ruleset."""

import itertools
import json
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.lab import wireguard
from tests.lab.cnitools import REFERENCE, Runtime
from tests.lab.labtools import released_package
from tests.support import releases
from tests.support.foreignmarks import MULLVAD
from tests.support.lab_services import set_br_netfilter
from tests.support.safety import promise
from tests.support.sockets import Server, ask, connect, exchange, socket_in

pytestmark = pytest.mark.long

FORBIDDEN = 8001
FLOOD = """
import contextlib, select, socket, sys, time
flows = [(socket.socket(fileno=int(fd)), ip) for fd, ip in (each.split("@") for each in sys.argv[1:])]
end, sent = time.monotonic() + 900, 0
print(flush=True)
while time.monotonic() < end and not (select.select([0], [], [], 0.0002)[0] and sent):
    for sender, ip in flows * 4:
        with contextlib.suppress(OSError):
            sent += sender.sendto(b"!", (ip, 8001))
print(sent)
"""


class Site:
    """db is isolated for ingress and job for egress, on the first host. Both may talk to web only."""

    def __init__(self, lab, network, attach, stack):
        self.lab, self.network, self._attach, self._stack = lab, network, attach, stack
        self.one, self.two = lab.hosts
        self.db, self.job, self.near = (self.run(self.one, app) for app in ("db", "job", "near"))
        self.web, self.far = self.run(self.two, "web"), self.run(self.two, "far")
        self.policy("allow", "--from", "app=web", "--to", "app=db", "--port", "8000", "--port", "8000/udp")
        self.policy("allow", "--from", "app=job", "--to", "app=web", "--port", "8000", "--port", "8000/udp")
        self.policy("isolate", "--select", "app=db")
        self.policy("isolate", "--select", "app=job", "--egress")
        self.late = self.run(self.one, "late")

    def run(self, host, app):
        endpoint = self._attach(host, self.network, "--label", f"app={app}")
        self._stack.enter_context(closing(Server(endpoint.ns, endpoint.name)))
        return endpoint

    def policy(self, verb, *words):
        return self.one.json("policy", verb, self.network, *words)

    def works(self):
        return reaches(self.web, self.db) and reaches(self.job, self.web)

    def forbidden(self):
        """List the forbidden flows as (sender's namespace, receiver's namespace, address)."""
        gateways = self.one.get("networks", self.network)["gateways"]
        pairs = [(each, self.db) for each in (self.near, self.far)]
        pairs += [(self.job, each) for each in (self.near, self.late, self.far)]
        flows = [(source.ns, to.ns, ip) for source, to in pairs for ip in (to.v4, to.v6)]
        flows += [(self.job.ns, self.one.ns, ip) for ip in gateways]
        return [*flows, (self.job.ns, self.two.ns, self.two.address), (self.one.ns, self.db.ns, self.db.v4)]


def reaches(source, to):
    return all(
        ask(source.ns, ip, 8000, protocol)[0] == to.name
        for ip in (to.v4, to.v6)
        for protocol in ("tcp", "udp")
    )


def filters(host, handles="1-6"):
    """Return the devices that have a filter of the barrier. The network guard's have the handle 8."""
    script = 'for d in $(ip -o link | grep -o " m[hov][0-9a-f]*"); do for h in ingress egress; do '
    script += f"tc filter show dev $d $h | grep -q 'handle 0x[{handles}] ' && echo $d; done; done"
    return set(host.run("sh", "-c", script).stdout.split())


@contextmanager
def flooding(flows):
    """Send on all flows from another process. Afterwards, the yielded set has the flows that got through."""
    arrived = set()
    with ExitStack() as stack:
        senders = {stack.enter_context(socket_in(ns, ip, "udp")): ip for ns, _, ip in flows}
        receivers = {(ns, ip): stack.enter_context(socket_in(ns, ip, "udp")) for _, ns, ip in {*flows}}
        for (_, ip), receiver in receivers.items():
            receiver.bind((ip, FORBIDDEN))
        for each in (*senders, *receivers.values()):
            each.setblocking(False)
        command = [sys.executable, "-c", FLOOD, *(f"{each.fileno()}@{ip}" for each, ip in senders.items())]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, pass_fds=[each.fileno() for each in senders], **pipes) as flood:
            flood.stdout.readline()
            yield arrived
            sent = int(flood.communicate(b"stop")[0])
        print(f"{sent} forbidden datagrams were sent")
        assert sent
        for place, receiver in receivers.items():
            try:
                arrived.add((place, receiver.recvfrom(1)[1][0]))
            except BlockingIOError:
                continue


def flush(host):
    assert host.run("nft", "flush", "ruleset").returncode == 0


def has_table(host):
    return "meshd_policy" in host.run("nft", "list", "tables").stdout


@pytest.fixture(scope="module")
def tunnels(lab2):
    with wireguard.on_hosts(*lab2.hosts):
        yield


@pytest.fixture
def make_site(lab2, tunnels, new_network, attach):
    def make(*options):
        return Site(lab2, new_network("--ipv6", *options), attach, stack)

    with ExitStack() as stack:
        yield make
    if not lab2.hosts[0].alive:  # the test has failed
        lab2.hosts[0].start()


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("flushes", "br_netfilter", "options"),
    [
        pytest.param(3, False, (), marks=pytest.mark.guest),
        (100, False, ()),
        (100, True, ("--encrypted",)),
    ],
    ids=["few", "hundred", "encrypted"],
)
def test_no_forbidden_packet_arrives_during_flushes(lab2, make_site, flushes, br_netfilter, options):
    set_br_netfilter(lab2, br_netfilter)
    site = make_site(*options)
    host = site.one
    assert site.works()
    with flooding(site.forbidden()) as arrived:
        for _ in range(flushes):
            flush(host)
            wait_for("the rules to return", 60, lambda: has_table(host))
        host.wait_in_sync()
        assert site.works()
        assert host.run("sh", "-c", "nft list ruleset >/run/saved.nft").returncode == 0
        host.stop()
        for _ in range(flushes):
            flush(host)
            assert host.run("nft", "-f", "/run/saved.nft").returncode == 0
        flush(host)
        assert reaches(site.far, site.near)
        assert reaches(site.late, site.near)
        host.start()
        host.wait_in_sync()
        assert site.works()
    with promise("the policy lets no forbidden packet through"):
        assert not arrived


def test_without_the_filters_the_same_packets_do_arrive(lab2, make_site):
    site = make_site()
    host, flows = site.one, site.forbidden()[:-2]  # the last two need masquerading, or a route on the host
    assert host.run("tc", "qdisc", "del", "dev", site.db.port, "clsact").returncode == 0
    wait_for("the filters to return", 20, lambda: site.db.port in filters(host))
    host.stop()
    for device in filters(host, "1-8"):
        assert host.run("tc", "qdisc", "del", "dev", device, "clsact").returncode == 0
    flush(host)
    with flooding(flows) as arrived:
        assert reaches(site.far, site.db)
        assert reaches(site.job, site.far)
        assert reaches(site.job, site.late)
    assert {place for place, _ in arrived} == {(ns, ip) for _, ns, ip in flows}
    host.start()
    host.wait_in_sync()
    assert site.db.port in filters(host)


def test_an_endpoint_cannot_escape_with_another_mac(lab2, make_site):
    site = make_site()
    site.one.stop()
    flush(site.one)
    subprocess.run(
        ["ip", "-n", site.job.ns, "link", "set", "eth0", "address", "02:00:00:00:00:77"], check=True
    )
    neighbour = [site.near.v4, "lladdr", site.near.mac, "dev", "eth0"]
    subprocess.run(["ip", "-n", site.job.ns, "neigh", "replace", *neighbour], check=True)
    with flooding([(site.job.ns, site.near.ns, site.near.v4)]) as arrived:
        assert reaches(site.far, site.near)
    site.one.start()
    with promise("the policy lets no forbidden packet through"):
        assert not arrived


def test_the_filters_end_with_the_isolation_and_audit_mode_has_none(lab2, make_site):
    site = make_site()
    site.policy("isolate", "--select", "app=near", "--audit")
    for entry in site.one.get("policy"):
        if entry["network"] == site.network and entry["audit"] is False:
            site.one.json("policy", "rm", entry["id"])
    assert not filters(site.one)
    assert reaches(site.job, site.db)
    assert reaches(site.job, site.near)


@pytest.mark.parametrize("br_netfilter", [False, True])
def test_allowed_packets_pass_although_another_firewall_overwrites_the_mark(lab2, make_site, br_netfilter):
    set_br_netfilter(lab2, br_netfilter)
    site = make_site()
    chain = "chain c { type filter hook prerouting priority mangle; meta mark set 0; }"
    assert site.one.run("nft", f"table inet other {{ {chain}; }}").returncode == 0
    try:
        assert site.works()
    finally:
        site.one.run("nft", "delete table inet other")


def test_a_vpns_mark_opens_no_isolated_endpoint_after_a_flush(lab2, make_site, stack):
    set_br_netfilter(lab2, True)
    site = make_site()
    table = f"table inet other {{ chain c {{ type filter hook prerouting priority mangle; mark set {MULLVAD}; }}; }}"
    stack.callback(site.one.run, "nft", "delete table inet other")
    wires.nft(site.one.ns, table)
    assert site.works()
    with flooding(site.forbidden()) as arrived:
        site.one.stop()
        flush(site.one)
        wires.nft(site.one.ns, table)
        assert reaches(site.late, site.near)
        site.one.start()
        site.one.wait_in_sync()
    with promise("the policy lets no forbidden packet through"):
        assert not arrived


@pytest.mark.parametrize("verb", ["delete", "flush"])
def test_endpoints_stay_closed_without_the_policys_own_table_while_the_daemon_is_stopped(
    lab2, make_site, verb
):
    site = make_site()
    with flooding(site.forbidden()) as arrived:
        site.one.stop()
        assert site.works()
        assert site.one.run("nft", verb, "table", "bridge", "meshd_policy").returncode == 0
        assert reaches(site.far, site.near)
        site.one.start()
        site.one.wait_in_sync()
    with promise("the policy lets no forbidden packet through"):
        assert not arrived


@pytest.mark.parametrize("release", ["0.2.1559", *releases.SAFE])
def test_endpoints_stay_closed_and_connected_in_an_upgrade(lab2, make_site, stack, release):
    site = make_site()
    host, calls, old = site.one, [], stack.enter_context(released_package(lab2, release))
    pairs = [(site.web, site.db), (site.db, site.far), (site.job, site.web), (site.far, site.job)]
    host.stop()
    host.run("nft", "flush", "ruleset")  # so that the upgrade finds the release's own tables
    host.start(old)
    host.wait_in_sync()
    with flooding(site.forbidden()) as arrived:
        for package in releases.upgrade_steps(release, old):
            for (source, to), protocol in itertools.product(pairs, ("tcp", "udp")):
                calls += (stack.enter_context(connect(source.ns, ip, 8000, protocol)) for ip in to.ips)
            assert all(map(exchange, calls))
            host.stop()
            host.start(package)
            host.wait_in_sync()
            assert all(map(exchange, calls))
    with promise("the policy lets no forbidden packet through"):
        assert not arrived
    assert "meshd_handover" not in host.run("nft", "list", "tables").stdout


@pytest.mark.skipif(not (REFERENCE / "bandwidth").exists(), reason="needs containernetworking-plugins")
def test_cnis_bandwidth_plugin_can_still_limit_an_isolated_container(lab2, new_network):
    host = lab2.hosts[0]
    plugins = [{"type": "meshd"}, {"type": "bandwidth", "capabilities": {"bandwidth": True}}]
    runtime = Runtime(host, new_network(), plugins)
    write = 'umask 022; mkdir -p /opt/cni/config && echo "$0" >/opt/cni/config/10.conflist'
    assert host.run("sh", "-c", write, json.dumps({"name": runtime.name, "plugins": plugins})).returncode == 0
    host.json("policy", "isolate", runtime.name)
    limit = {"egressRate": 800_000_000, "egressBurst": 8_000_000}
    runtime.add("limited", f"/run/netns/{lab2.container('limited')}", bandwidth=limit)
    port = runtime.add("free", f"/run/netns/{lab2.container('free')}")["interfaces"][0]["name"]
    wait_for("the barrier on the other port", 60, lambda: port in filters(host))
    wait_for("the alarm", 60, lambda: "refuses meshd's tc filters" in str(host.status()))
    runtime.delete("limited")
    runtime.delete("free")
