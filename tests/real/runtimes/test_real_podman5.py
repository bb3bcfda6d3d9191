"""podman 5 with netavark, used as docs/runtimes/podman.md says."""

import re
from contextlib import ExitStack

import pytest

from meshctl.lab.host import wait_for
from tests.lab import dnssite, wireguard
from tests.real.rigs import conda
from tests.real.rigs.realpodman import podman_host
from tests.real.rigs.realtools import NAME as IMAGE
from tests.real.rigs.runtimehost import fetch, wait_for_port
from tests.support.moves import update_words, wait_remaining
from tests.support.safety import promise
from tests.support.ufw import check_ufw_decides

pytestmark = [pytest.mark.long, pytest.mark.timeout(conda.INSTALL_TIMEOUT_S + 300)]


def serve(on, name, flags):
    """Start a container whose web page is its name."""
    on(
        f"podman run -d --name {name} {flags} {IMAGE} sh -c 'echo {name} >/tmp/index.html; exec httpd -f -h /tmp'"
    )


def wait_for_page(on, container, url, page):
    line = f"podman exec {container} busybox timeout 4 wget -qO- {url}"
    wait_for(f"{container} gets {page} from {url}", 60, lambda: on.attempt(line) == (0, page))


def addresses(on, container):
    return re.findall(r"inet6? (\S+)/\d+ scope global", on(f"podman exec {container} ip -o address"))


@pytest.fixture(scope="module")
def hosts(lab, image):
    """Two hosts with the network blue. The container `peer` runs on the second."""
    with ExitStack() as stack:
        both = [stack.enter_context(podman_host(host, image)) for host in lab.hosts]
        for on in both:
            on("meshctl netavark install")
            on("podman network create -d meshd --subnet 10.60.0.0/24 blue")
            lab.hosts[1].wait_network("blue")
        both[0]("podman network create -d meshd --subnet 10.66.0.0/24 --subnet fd66::/64 six")
        serve(both[1], "peer", "--network blue")
        yield both


@pytest.fixture
def on(hosts):
    """The first host. Removing its containers after the test must leave no endpoint."""
    yield hosts[0]
    hosts[0]("podman pod rm -fa -t0; podman rm -fa -t0")
    wait_for("all endpoints are gone", 30, lambda: not hosts[0].endpoints())


@pytest.mark.conforms("podman 5", "run", "end", "names", "address, MAC, alias, port")
def test_a_container_has_its_names_and_port_also_after_a_restart(lab, hosts, on):
    serve(on, "web", f"--network blue -p 8080:80 --network-alias www --network-alias {'x' * 64}")
    wait_for_port(lab, on.host, 8080, "web")
    wait_for_page(on, "web", "peer", "peer")
    address = "podman inspect -f '{{.NetworkSettings.Networks.blue.IPAddress}}' web"
    before = on(address)
    on("podman restart -t0 web")
    assert on(address) == before
    wait_for_port(lab, on.host, 8080, "web")
    wait_for_page(hosts[1], "peer", "www", "web")


def test_a_full_name_leads_outside_only_if_podman_has_taken_meshds_search_list(lab, hosts, on):
    outside = dnssite.ANSWERS[dnssite.FIRST]
    (peer,) = addresses(hosts[1], "peer")

    def address(container, name):
        _, output = on.attempt(f"podman exec {container} busybox nslookup -type=a {name}")
        return re.findall(r"Name:.*\nAddress: (\S+)", output)

    before = on("cat /etc/resolv.conf")
    with dnssite.site_on(lab):
        dnssite.use_resolv_conf(
            on.host, f"search corp.example\nnameserver {dnssite.FIRST}\n", until=dnssite.FIRST
        )
        try:
            serve(on, "own", "--network blue --dns-search corp.example")
            serve(on, "app", "--network blue")
            assert "search mesh.internal corp.example" in on("podman exec app cat /etc/resolv.conf")
            wait_for(
                "the full name leads outside", 30, lambda: address("app", "peer.corp.example.") == [outside]
            )
            wait_for_page(on, "app", "peer", "peer")
            assert address("own", "peer.corp.example.") == [peer]
        finally:
            dnssite.use_resolv_conf(on.host, f"{before}\n", until=before.split()[-1])


def test_a_pod_has_its_name_and_port(lab, hosts, on):
    on("podman pod create --name shop --share-parent=false --network blue -p 8080:80")
    serve(on, "till", "--pod shop")
    wait_for_port(lab, on.host, 8080, "till")
    wait_for_page(hosts[1], "peer", "shop", "till")


def test_network_reload_keeps_a_fixed_address_and_the_port(lab, on):
    serve(on, "db", "--network six --ip 10.66.0.9 -p 8080:80")
    on("podman network reload db")
    assert addresses(on, "db") == ["10.66.0.9", "fd66::9"]
    wait_for_port(lab, on.host, 8080, "db")


@pytest.mark.parametrize("other", ["podman", "six"])
@pytest.mark.parametrize(("ours", "its"), [("eth0", "eth1"), ("eth1", "eth0")])
def test_beside_another_network_route_port_and_names_are_the_same_at_each_start(lab, on, other, ours, its):
    serve(
        on, "web", f"--network blue:interface_name={ours} --network {other}:interface_name={its} -p 8080:80"
    )
    for _ in range(4):  # netavark's order is random
        assert " dev eth0 " in on("podman exec web ip route get 192.0.2.99")
        wait_for_port(lab, on.host, 8080, "web")
        wait_for_page(on, "web", "peer", "peer")
        on("podman restart -t0 web")


@pytest.mark.parametrize(
    "networks", ["--network blue", "--network blue:interface_name=eth0 --network podman:interface_name=eth1"]
)
def test_ufw_closes_and_opens_a_port(lab, on, networks):
    """On its own bridge, podman has a DNAT rule for the same port."""
    serve(on, "web", f"{networks} -p 8080:80")
    check_ufw_decides(lab, on.host, 8080, lambda: [fetch(lab.lan, f"{on.host.address}:8080") == "web"])


def test_the_port_outlasts_the_network_that_published_it(lab, on):
    serve(on, "web", "--network blue -p 8080:80")
    on("podman network connect six web; podman network disconnect blue web")
    wait_for_port(lab, on.host, 8080, "web")


def test_options_are_honoured(on):
    on(
        "podman network create -d meshd --subnet 10.68.0.0/24 -o mtu=1300 -o metric=7 --route 10.9.0.0/16,10.68.0.9 own"
    )
    serve(on, "vpn", "--network own:allow=forwarding,label.app=vpn --dns 192.0.2.53")
    inside = on("podman exec vpn sh -c 'ip link; ip route; cat /etc/resolv.conf'")
    for expected in ("mtu 1300", "metric 7", "10.9.0.0/16 via 10.68.0.9", "nameserver 192.0.2.53"):
        assert expected in inside
    assert [(each["allow"], each["labels"]) for each in on.endpoints()] == [(["forwarding"], {"app": "vpn"})]


def test_a_lan_network_needs_podmans_ip_range(on):
    create = "podman network create -d meshd -o driver=macvlan --subnet 10.69.0.0/24"
    assert "needs an --ip-range" in on.attempt(f"{create} yard")[1]
    on(f"{create} --ip-range 10.69.0.128/26 yard")
    assert on.host.get("networks", "yard")["ip_range"] == ["10.69.0.128/26"]


@pytest.mark.parametrize(
    ("flag", "error"),
    [
        ("-o encrypted=true", "option encrypted is no, not yes"),
        ("--internal", "internal is no, not yes"),
        ("--dns 192.0.2.53", "does not support --dns"),
        ("--interface-name br7", "does not support --interface-name"),
        ("--ipam-driver dhcp", "does not support --ipam-driver dhcp"),
    ],
)
def test_an_option_that_the_network_does_not_meet_is_refused(on, flag, error):
    status, output = on.attempt(f"podman network create -d meshd -o network=blue {flag} other")
    assert status
    assert error in output


@pytest.fixture(scope="module")
def tunnels(lab):
    with wireguard.on_hosts(*lab.hosts):
        yield


@pytest.mark.parametrize(("network", "options"), [("plain", ""), ("secret", "-o encrypted=true")])
def test_policy_holds_also_after_a_reconnect_and_a_restart(lab, hosts, tunnels, on, network, options):
    there = hosts[1]
    on(f"podman network create -d meshd {options} {network}")
    lab.hosts[1].wait_network(network)
    there(f"podman network create -d meshd {network}")
    on(f"meshctl policy allow {network} --from app=web --to app=db --port 80")
    on(f"meshctl policy isolate {network} --select app=db --ingress --egress")
    serve(on, "db", f"--network {network}:label.app=db")
    serve(there, "web", f"--network {network}:label.app=web")
    serve(there, "cache", f"--network {network}")
    reconnect = f"podman network disconnect {network} db; podman network connect {network} db"
    try:
        for step in ("true", reconnect, "podman restart -t0 db"):
            on(step)
            (db,), (cache,) = addresses(on, "db"), addresses(there, "cache")
            wait_for_page(there, "web", db, "db")
            with promise("the policy lets no forbidden packet through"):
                assert there.attempt(f"podman exec cache busybox timeout 1 wget -qO- {db}")[0]
                assert on.attempt(f"podman exec db busybox timeout 1 wget -qO- {cache}")[0]
    finally:
        there("podman rm -f -t0 web cache")


def test_containers_move_to_another_subnet_as_they_restart(lab, hosts, on):
    other = hosts[1]
    for each in hosts:
        each("podman network create -d meshd --subnet 10.70.0.0/24 moving")
        other.host.wait_network("moving")
    serve(on, "single", "--network moving")
    serve(on, "fixed", "--network moving --ip 10.70.0.200")
    serve(other, "double", "--network blue:interface_name=eth0 --network moving:interface_name=eth1")
    move = update_words("moving", "10.70.0.0/24", "10.71.0.0/24", "fd71::/64")
    assert "on host2, run `meshctl network reroute moving`" in on.host.meshctl(*move).stderr
    other("meshctl network reroute moving")
    assert "with a fixed address: fixed;" in on.host.meshctl(*move).stderr

    on("podman restart -t0 single fixed")
    assert addresses(on, "fixed") == ["10.70.0.200"]
    ipv4, ipv6 = addresses(on, "single")
    assert ipv4.startswith("10.71.")
    wait_for_page(other, "double", ipv4, "single")
    wait_for_page(on, "single", "double", "double")
    assert (
        "retired subnet" in on.attempt(f"podman run --rm --network moving --ip 10.70.0.201 {IMAGE} true")[1]
    )

    other("podman restart -t0 double")
    wait_for_page(other, "double", f"http://[{ipv6}]", "single")
    wait_for_page(other, "double", "peer", "peer")
    on("podman network disconnect moving fixed; podman network connect --ip 10.71.0.200 moving fixed")
    wait_remaining(lab.hosts, "moving")
    wait_for_page(other, "double", "10.71.0.200", "fixed")
    other("meshctl network reroute moving")
    assert "10.70." not in other("podman exec double ip route")
    other("podman rm -f -t0 double")
