"""Published services with real packets: addresses, port ranges, spreading, and affinity while replicas change."""

import itertools
from contextlib import closing

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.lab import wireguard
from tests.support.lab_services import PROTOCOLS, PUBLISHED, SPREAD_S, br_netfilter_modes, site_in
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, Server, ask, connect, exchange

pytestmark = pytest.mark.long

REFUSED = "ConnectionRefusedError"
TRIES = 60  # connections among which each of three backends gets one, but for a chance of 1e-10
SPARE = ("192.0.2.50", "2001:db8::50")  # addresses of the LAN that a test gives to a host
CLIENTS = [f"192.0.2.{number}" for number in range(110, 170)]


@pytest.fixture
def site(lab3, new_network, attach):
    with site_in(lab3, attach) as made:
        yield made


def add_addresses(stack, ns, device, ips):
    specs = [f"{ip}/{128 if ':' in ip else 32} dev {device}" for ip in ips]
    wires.batch(ns, [f"addr add {spec}{' nodad preferred_lft 0' * (':' in spec)}" for spec in specs])
    stack.callback(wires.batch, ns, [f"addr del {spec}" for spec in specs])


def addresses(host):
    return [wires.address(host.number, family) for family in (4, 6)]


def on(ips, ports):
    return [f"[{ip}]:{ports}" if ":" in ip else f"{ip}:{ports}" for ip in ips]


def who(ns, ip, port, protocol="tcp", **options):
    answer = ask(ns, ip, port, protocol, **options)
    return answer if isinstance(answer, str) else answer[0]


def wait_until_open(ns, ip, port, name):
    wait_for(f"port {port} of {ip} to open", SPREAD_S, lambda: who(ns, ip, port) == name)


def test_services_and_a_listener_share_a_port_on_different_addresses(lab3, site, overlay, stack):
    one, two, three = lab3.hosts
    web, wiki = site.backend(two, overlay), site.backend(three, overlay, label="app=wiki")
    stack.enter_context(closing(Server(three.ns, "listener", 8080)))
    site.create(overlay, published=[*on(addresses(one), "8080:80"), *on(addresses(one), "8080:80/udp")])
    floating = [*on(("192.0.2.48/29", "2001:db8::50/124"), "8080:80"), "127.0.0.1:8081:80"]
    made = one.meshctl(
        "service", "create", overlay, "wiki", "--select", "app=wiki", "--port", "80:8000",
        *(f"--publish={each}" for each in floating),
    )  # fmt: skip
    stack.callback(one.meshctl, "service", "rm", "wiki")
    assert (made.returncode, made.stderr.count("no host has an address")) == (0, 2), made.stderr
    add_addresses(stack, one.ns, "eth0", SPARE)
    wait_until_open(lab3.lan, SPARE[0], 8080, wiki.name)
    wait_until_open(two.ns, "127.0.0.1", 8081, wiki.name)
    for _ in br_netfilter_modes(lab3):
        for own, spare, client in zip(addresses(one), SPARE, (4, 6), strict=True):
            seen = wires.address(wires.GATEWAY_NUMBER, client)
            assert [ask(lab3.lan, own, 8080, each) for each in PROTOCOLS] == [(web.name, seen)] * 2
            assert who(lab3.lan, spare, 8080) == who(one.ns, spare, 8080) == wiki.name
            assert who(web.ns, own, 8080) == web.name
        assert [who(lab3.lan, ip, 8080) for ip in addresses(two)] == [REFUSED] * 2
        assert [who(lab3.lan, ip, 8080) for ip in addresses(three)] == ["listener"] * 2
        assert who(lab3.lan, addresses(two)[0], 8081) == REFUSED
    assert [line for host in lab3.hosts for line in host.status()["health"] if "8080" in line] == []
    traced = two.meshctl("trace", web.name, addresses(one)[0], "--port", "8080")
    assert traced.returncode == 0, traced.stdout
    traced = two.meshctl("trace", web.name, addresses(two)[0], "--port", "8080")
    assert f"{addresses(one)[0]}:8080:80/tcp by service web" in traced.stdout


def test_a_range_leads_each_port_to_its_own_backend_port(lab3, site, overlay, attach, stack):
    one, two, three = lab3.hosts
    caller, backend = attach(one, overlay), attach(two, overlay, "--label", "app=web")
    for port in (9000, 9500, 9999):
        stack.enter_context(closing(Server(backend.ns, str(port), port)))
    ports, published = (
        [f"{each}/{p}" for p in PROTOCOLS] for each in ("1000-1999:9000-9999", "21000-21999:1000-1999")
    )
    service = site.create(overlay, ports=ports, published=published)
    ways = [(caller.ns, ip, 1000) for ip in service["ips"]]
    ways += [(lab3.lan, ip, 21000) for host in (two, three) for ip in addresses(host)]
    for ns, ip, first in ways:
        wait_until_open(ns, ip, first, "9000")
        for protocol in PROTOCOLS:
            assert [who(ns, ip, first + n, protocol) for n in (0, 500, 999)] == ["9000", "9500", "9999"]
        assert [who(ns, ip, first + n) for n in (-1, 1000)] == [REFUSED] * 2

    other = attach(three, overlay, "--label", "v=2")
    stack.enter_context(closing(Server(other.ns, "other", 9500)))
    flows = [stack.enter_context(connect(ns, ip, first + 500, "udp")) for ns, ip, first in ways]
    assert {exchange(each)[0] for each in flows} == {"9500"}
    site.update(service, selector=["v=2"])
    wait_for("the flows to move", SPREAD_S, lambda: {exchange(each)[0] for each in flows} == {"other"})
    site.update(service, selector=["v=3"])
    assert {who(ns, ip, first + 500) for ns, ip, first in ways} == {REFUSED}


@pytest.mark.parametrize("published", ["8080:80", "192.0.2.0/24:8080:80"])
def test_a_host_prefers_its_own_backend_unless_the_service_spreads(lab3, site, overlay, published):
    names = [site.backend(host, overlay).name for host in lab3.hosts]
    service, ip = site.create(overlay, published=[published]), addresses(lab3.hosts[0])[0]
    assert {who(lab3.lan, ip, 8080) for _ in range(TRIES)} == {names[0]}
    site.update(service, spread=True)
    assert {who(lab3.lan, ip, 8080) for _ in range(TRIES)} == {*names}


def test_callers_keep_their_backend_on_every_host_until_it_is_out(lab3, site, overlay, attach, stack):
    one, two, three = lab3.hosts
    add_addresses(stack, lab3.lan, "lo", CLIENTS)
    old, inside = site.backend(one, overlay), attach(two, overlay)
    service = site.create(overlay, published=PUBLISHED, affinity=True)
    early, late = CLIENTS[:30], CLIENTS[30:]

    def backends(host, clients, protocol="tcp"):
        return [who(lab3.lan, addresses(host)[0], 8080, protocol, source=(ip, 0)) for ip in clients]

    def insider():
        return {who(inside.ns, ip, 80, protocol) for ip in service["ips"] for protocol in PROTOCOLS}

    assert {*backends(one, early), *insider()} == {old.name}
    new = site.backend(two, overlay)
    site.spread(service)
    assert {*backends(one, early), *backends(one, early, "udp"), *insider()} == {old.name}
    assert {*backends(one, late)} == {old.name, new.name}
    wait_for("the pins to reach host3", SPREAD_S, lambda: backends(three, CLIENTS) == backends(one, CLIENTS))

    one.stop()
    one.start()
    site.spread(service)
    assert {*backends(one, early)} == {old.name}
    one.json("endpoint", "drain", old.name)
    site.spread(service)
    assert {*backends(one, CLIENTS), *insider()} == {new.name}
    one.json("endpoint", "undrain", old.name)
    site.spread(service)
    assert {*backends(one, CLIENTS), *insider()} == {new.name}
    wait_for("the hosts to agree", SPREAD_S, lambda: {*backends(three, CLIENTS)} == {new.name})


POLICY = """version = 1
[network.{network}]
ipv6 = true
{setting}
isolate = {{ select = "app=web", ingress = true, egress = true }}
allow = [
  {{ from = "{lan[0]}", to = "web", ports = ["1000", "1000/udp"] }},
  {{ from = "{lan[1]}", to = "app=web", ports = ["8000", "8000/udp"] }},
  {{ from = "role=friend", to = "web", ports = ["1000", "1000/udp"] }},
]
[network.{network}.service.web]
select = "app=web"
ports = ["1000-1001:8000-8001", "1000-1001:8000-8001/udp"]
publish = {published}
{option} = true
"""


KINDS = {"": (), "encrypted": ("--opt=encrypted",), "host_access": ("--host-access",)}


@pytest.fixture
def tunnels(lab3, kind):
    with wireguard.on_hosts(*lab3.hosts if kind == "encrypted" else ()):
        yield


@pytest.mark.parametrize(("kind", "option"), [("", "affinity"), *((kind, "spread") for kind in KINDS)])
def test_a_policy_judges_the_callers_of_applied_ranges_on_an_address(
    lab3, tunnels, site, new_network, attach, stack, kind, option
):
    sources = itertools.count(20000)  # with br_netfilter, a policy cannot follow a port that NAT changes

    def reached(ns, ip, port, protocol, times=1, client="", **options):
        return {who(ns, ip, port, protocol, source=(client, next(sources)), **options) for _ in range(times)}

    one, two, three = lab3.hosts
    network = new_network("--ipv6", *KINDS[kind])
    backends = [site.backend(host, network) for host in (one, two)]
    for each in backends:
        stack.enter_context(closing(Server(each.ns, "forbidden", 8001)))
    friend, stranger = attach(one, network, "--label", "role=friend"), attach(one, network)
    entries = [*addresses(one), *addresses(three)]
    published = [f"{each}/{p}" for each in on(entries, "21000-21001:1000-1001") for p in PROTOCOLS]
    lan = [wires.address(wires.GATEWAY_NUMBER, version) for version in (4, 6)]
    file = lab3.dir / "mesh.toml"
    file.write_text(
        POLICY.format(
            network=network, setting=kind and f"{kind} = true", lan=lan, published=published, option=option
        )
    )
    stack.callback(one.meshctl, "service", "rm", f"{network}/web")
    one.json("apply", "-f", str(file))
    service = site.spread(one.get("services", "web"))
    file.write_text(three.meshctl("export").stdout)
    assert two.json("apply", "--prune", "-f", str(file))["changes"] == []

    add_addresses(stack, lab3.lan, "lo", CLIENTS[:1])
    names, silent = {each.name for each in backends}, {"seconds": SILENCE_S}
    ways = [(ns, ip, 21000) for ip in entries for ns in (lab3.lan, friend.ns)[: 1 + (ip in addresses(one))]]
    ways += [(friend.ns, ip, 1000) for ip in service["ips"]]
    wait_for("the ports to open", SPREAD_S, lambda: all(who(*way, seconds=1) in names for way in ways))
    for _ in br_netfilter_modes(lab3):
        for protocol in PROTOCOLS:
            for ns, ip, port in ways:
                found = reached(ns, ip, port, protocol, 30)
                assert found == names if option == "spread" else found < names, (ns, ip, protocol)
                with promise("the policy drops what it does not allow"):
                    assert reached(ns, ip, port + 1, protocol, **silent) == {"TimeoutError"}, (
                        ns,
                        ip,
                        protocol,
                    )
            denied = [(stranger.ns, ip, 21000, "") for ip in addresses(one)]
            denied += [(stranger.ns, ip, 1000, "") for ip in service["ips"]]
            denied += [(lab3.lan, ip, 21000, CLIENTS[0]) for ip in entries[::2]]
            for ns, ip, port, client in denied:
                with promise("the policy drops what it does not allow"):
                    assert reached(ns, ip, port, protocol, client=client, **silent) == {"TimeoutError"}, (
                        ns,
                        ip,
                    )
        assert {who(lab3.lan, ip, 21000) for ip in addresses(two)} == {REFUSED}
