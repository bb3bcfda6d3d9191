"""The advice about hosts, their addresses and the network between them is followed, and traffic flows."""

import os
import re
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshd import __version__
from meshd.config import SOLITUDE_TOLD_S
from tests.lab import nat
from tests.lab.advice.breakages import iptables, nft
from tests.lab.keytools import plug, set_up_anew
from tests.lab.labtools import released_package
from tests.support.advice import NOTICED_S, all_is_well, findings, found, new_site, printed, run, shown
from tests.support.sockets import socket_in

pytestmark = pytest.mark.long
remedy = pytest.mark.remedy
PING = "to find the cause, run: (meshctl ping [^;\n]+)"


@pytest.fixture
def site(tmp_path):
    with new_site(tmp_path) as made:
        yield made


@pytest.fixture
def site3(tmp_path):
    with new_site(tmp_path, 3) as made:
        yield made


def restart(host, /, **settings):
    host.stop()
    host.configure(**settings)
    host.start()


def readdress(host, address):
    """Give a host another address on the LAN, and restart its daemon there."""
    host.stop()
    run(host, f"ip -4 address flush eth0; ip address add {address}/24 dev eth0")
    run(host, "ip route replace default via 192.0.2.254")
    restart(host, gossip={"bind": address})


def cause(host, ping, says):
    """Run a printed `meshctl ping`, check its verdict, and return its advice."""
    output = shown(host, ping)
    assert re.search(f"^wrong: .*{says}", output, re.M), output
    return re.search("^do: (.*)", output, re.M)[1]


def follow(site, advice):
    """Run the command of advice such as "on host2, delete that rule: COMMAND" on the host that it names."""
    name, command = re.fullmatch(r"on (host\d)[^:]*: (.*)", advice).groups()
    run(site.lab.host(name), command)


# --- settings -----------------------------------------------------------------------------------------------


def serves_metrics(namespace, address, port):
    with socket_in(namespace, address, "tcp") as prometheus:
        prometheus.settimeout(NOTICED_S)
        prometheus.connect((address, port))
        prometheus.sendall(b"GET /metrics HTTP/1.1\r\nHost: host1\r\n\r\n")
        return prometheus.recv(100).startswith(b"HTTP/1.1 200")


@remedy("metrics")
def test_metrics_are_served_at_a_free_port(site):
    host = site.host
    with socket_in(host.ns, host.address, "tcp") as other_program:
        other_program.bind((host.address, 9947))
        other_program.listen()
        restart(host, metrics={"listen": f"{host.address}:9947"})
        command = printed(
            host, r"metrics are not served .* set \[metrics\] listen to a free port .*then: (.*)"
        )
        host.configure(metrics={"listen": f"{host.address}:9948"})
        run(host, command)
        all_is_well(site)
    assert serves_metrics(site.lab.lan, host.address, 9948)


@remedy("metrics")
def test_metrics_are_served_without_a_restart_once_the_port_is_free(site):
    host = site.host
    with socket_in(host.ns, host.address, "tcp") as other_program:
        other_program.bind((host.address, 9949))
        other_program.listen()
        restart(host, metrics={"listen": f"{host.address}:9949"})
        command = printed(host, r"metrics are not served .* stop the program that uses the port \((.*?)\)")
        assert f"{host.address}:9949" in run(host, command)
    all_is_well(site)
    assert serves_metrics(site.lab.lan, host.address, 9949)


def test_metrics_are_served_at_an_address_that_appears_after_the_start(site):
    host, address = site.host, "198.51.100.7"
    restart(host, metrics={"listen": address})
    run(host, f"ip address add {address}/32 dev lo")
    assert serves_metrics(host.ns, address, 9947)
    run(host, f"ip address del {address}/32 dev lo")


@remedy("not-listening")
def test_a_second_address_is_served_once_its_port_is_free(site):
    host, second = site.host, "2001:db8:5::1"
    run(host, f"ip address add {second}/64 dev eth0 nodad")
    with socket_in(host.ns, second, "udp") as other_program:
        other_program.bind((second, 7947))
        restart(host, gossip={"bind": host.address, "second_bind": second})
        command = printed(host, r"some hosts cannot reach this one: .* uses the port; (ss .*) shows it")
        assert f"[{second}]:7947" in run(host, command)
    all_is_well(site)
    assert f"[{second}]:7947" in run(host, "ss -ltn")


@remedy("namesakes")
def test_namesakes_get_their_own_names(site):
    two = site.lab.hosts[1]
    restart(two, host={"name": "host1"})
    command = printed(site.host, r"same name: host1 .* or \[host\] name, then run there: (.*)")
    two.configure(host={"name": "host2"})
    run(two, command)
    all_is_well(site)


def test_a_draining_host_takes_endpoints_again(site):
    attach = ("attach", "blue", "--netns", f"/run/netns/{site.lab.container('late')}", "--name", "late")
    run(site.host, "meshctl drain")
    assert site.host.meshctl(*attach).returncode
    run(site.host, printed(site.host, "draining: .* until you run (.*)"))
    address = site.host.json(*attach)["ips"][0].partition("/")[0]
    wait_for("traffic flows", NOTICED_S, lambda: site.flows(f"db {address}"))
    assert "draining" not in site.host.meshctl("status").stdout


# --- addresses ----------------------------------------------------------------------------------------------


@remedy("address-families")
def test_a_host_of_the_other_family_returns_to_the_common_one(site):
    two = site.lab.hosts[1]
    restart(two, gossip={"bind": wires.address(2, 6), "seeds": []})
    command = printed(two, r"which have IPv4 addresses: host1 .* set \[gossip\] bind to the same .*: (.*)")
    two.configure(gossip={"bind": two.address})
    run(two, command)
    all_is_well(site)


@remedy("shared-address")
@pytest.mark.parametrize("off", [False, True])
def test_of_two_hosts_with_one_address_one_moves_or_is_forgotten(site3, off):
    one, two, three = site3.lab.hosts
    readdress(three, two.address)
    forget = printed(
        one, "same address: .* give each host its own address; if a host is permanently off: (.*)"
    )
    if off:
        three.kill()
        plug(three, False)
        printed(one, "(failed: .*host3)")
        run(one, forget.replace("HOST", "host3"))
    else:
        readdress(three, three.address)
    all_is_well(site3)


@remedy("translated-address")
def test_a_host_behind_nat_advertises_the_printed_address(site):
    two = site.lab.hosts[1]
    two.stop()
    nat.put_behind(site.lab, [two])
    restart(two, gossip={"bind": nat.private(two)})
    says = r"its packets come from ([\d.]+); on each of those hosts, set \[gossip\] advertise .*: (.*)"
    address, command = printed(site.lab.hosts[0], says)
    assert not site.flows("web db")
    two.configure(gossip={"advertise": address})
    run(two, command)
    all_is_well(site)


@remedy("underlay")
@pytest.mark.parametrize("bind", ["192.0.2.2", "eth0", None])
def test_a_host_that_lost_its_address_gets_it_back(site, bind):
    two = site.lab.hosts[1]
    restart(two, gossip={"bind": bind})
    run(two, "ip -4 address flush eth0")
    advice = printed(two, "peers cannot reach this host: .*?; (.*)")
    assert not site.flows("web db")
    if bind:
        assert two.address not in run(two, re.search("`(.*?)`", advice)[1])
    assert re.search("assign it an address|assign that address", advice)
    run(two, f"ip address add {two.address}/24 dev eth0; ip route add default via 192.0.2.254")
    all_is_well(site)


@remedy("underlay")
@pytest.mark.parametrize("bind", ["192.0.2.2", "eth0", None])
def test_a_host_that_lost_its_address_moves_to_another_interface(site, bind):
    two = site.lab.hosts[1]
    restart(two, gossip={"bind": bind})
    run(two, "ip -4 address flush eth0")
    command = printed(two, r"peers cannot reach this host: .* or set gossip.bind to .* and run `(.*?)`")
    wires.batch(
        site.lab.lan, [f"link add q2 type veth peer name eth1 netns {two.ns}", "link set q2 master br0 up"]
    )
    run(two, "ip address add 192.0.2.22/24 dev eth1; ip link set eth1 up")
    two.configure(gossip={"bind": "eth1"})
    run(two, command)
    all_is_well(site)


def test_the_advice_for_a_failed_host_finds_the_machine_that_took_its_address(site):
    # The other machine wins the race for ARP. The kernel never updates a noarp entry, so it keeps winning.
    site.run(
        "lan: ip address add 192.0.2.2/32 dev br0\n"
        "host1: ip neigh replace 192.0.2.2 lladdr {lan_mac} dev eth0 nud noarp extern_learn",
        check=True,
    )
    ping = printed(site.host, f"failed: host2: {PING}")
    assert found(site.host, "failed: host2")["remedy"] == ping
    advice = cause(site.host, ping, "another machine (may use|uses) the same address")
    assert f"give the machine with the MAC {site.words['lan_mac']} another address" in advice
    site.run("lan: ip address del 192.0.2.2/32 dev br0\nhost1: ip neigh del 192.0.2.2 dev eth0", check=True)
    all_is_well(site)


def test_the_advice_for_a_failed_host_finds_its_stopped_daemon(site):
    two = site.lab.hosts[1]
    two.kill()
    advice = cause(site.host, printed(site.host, f"failed: host2: {PING}"), "no daemon runs on host2")
    follow(site, advice.partition(";")[0])
    all_is_well(site)


def test_a_suspect_host_is_checked_again(site):
    two = site.lab.hosts[1]

    def suspected():
        """Pause host2 until it is a suspect. `status` may come too late on a busy machine."""
        os.kill(two.pid, signal.SIGSTOP)
        try:
            wait_for("host2 is missed", NOTICED_S, lambda: site.host.status()["cluster"]["alive"] == 1, 0.1)
            return "suspect: host2: not responding; check again" in site.host.meshctl("status").stdout
        finally:
            os.kill(two.pid, signal.SIGCONT)
            all_is_well(site, site.host)

    assert any(suspected() for _ in range(5))


# --- firewalls ----------------------------------------------------------------------------------------------


@remedy("tcp-only")
@pytest.mark.parametrize(
    ("source", "says"),
    [
        ("192.0.2.1", "outgoing UDP traffic is being lost; check the firewalls on both hosts and between"),
        ("192.0.2.0/24", "although TCP works; check that the firewalls allow UDP in both directions"),
    ],
)
def test_a_firewall_that_drops_gossip_over_udp_is_opened(site, source, says):
    case = nft("lan", "bridge", "forward", f"ip saddr {source} udp dport 7947 drop", "")
    site.run(case.script, check=True)
    printed(site.host, f"(UDP datagrams to host2 .*{says})")
    site.run(case.undo, check=True)
    all_is_well(site)


@remedy("cut-link")
def test_the_advice_for_two_hosts_that_reach_each_other_only_through_a_third_finds_the_rule(site3):
    one, two, three = site3.lab.hosts
    site3.run("host1: iptables -A INPUT -s 192.0.2.2 -j DROP", check=True)
    ping = printed(one, f"host1 reaches host2 only through other hosts.*; {PING}")
    printed(two, "(host2 reaches host1 only through other hosts)")
    assert not site3.flows("web db")
    assert "only through" not in three.meshctl("status").stdout
    ids = {each["name"]: each["id"] for each in one.get("members")}
    assert {"from": ids["host1"], "to": ids["host2"], "transport": "vxlan"} in three.get("paths")["broken"]
    follow(site3, cause(one, ping, "host1 drops"))
    all_is_well(site3)


@remedy("send-errors")
def test_the_advice_for_a_send_error_finds_the_rule(site):
    site.run("host1: iptables -A OUTPUT -p udp --dport 7947 -j DROP", check=True)
    ping = printed(site.host, f"could not be sent: Operation not permitted; {PING}")
    follow(site, cause(site.host, ping, "host1 drops UDP 7947"))
    all_is_well(site)


@remedy("send-errors")
def test_a_seed_without_a_route_gets_one(site):
    host = site.lab.hosts[1]
    site.host.stop()
    run(host, "ip route add prohibit 192.0.2.77")
    restart(host, gossip={"seeds": ["192.0.2.77", "192.0.2.1"]})
    printed(host, "(192.0.2.77:7947 could not be sent: .*; check this host's routes and firewall)")
    run(host, "ip route del prohibit 192.0.2.77")
    site.host.start()
    all_is_well(site)


BAN = "INPUT -s 192.0.2.1 -p tcp"
TCP_BANS = {
    "all ports": iptables("host2", "iptables", "filter", f"{BAN} -j DROP", "host2 drops TCP .* from host1"),
    "rejected": iptables("host2", "iptables", "filter", f"{BAN} --syn -j REJECT", "host2 drops TCP .* from host1"),
    "legacy": iptables("host2", "iptables-legacy", "filter", f"{BAN} --syn -j DROP", "host2.*iptables-legacy"),
    "on the way": nft(
        "lan", "bridge", "forward", "ip saddr 192.0.2.1 ip daddr 192.0.2.2 tcp dport 7947 drop",
        "host1 cannot connect to TCP 7947 of host2", command=False,
    ),
}  # fmt: skip


@remedy("no-tcp")
@pytest.mark.parametrize("name", TCP_BANS)
def test_a_ban_of_tcp_is_named_and_lifted(site3, name):
    case, host = TCP_BANS[name], site3.host
    site3.run(case.script, check=True)
    finding = found(host, "host2.*TCP|TCP.*host2")
    assert (finding["check"], finding["remedy"]) == ("TCP", "meshctl ping host2")
    (unasked,) = host.get("doctor", host="host2")
    ping = printed(host, f"TCP connections to host2 fail.*{PING}")
    assert unasked["remedy"] == ping
    advice = cause(host, ping, case.verdict)
    if case.command:
        follow(site3, advice)
    else:
        assert advice.startswith("open TCP 7947")
        site3.run(case.undo, check=True)
    all_is_well(site3)
    assert not findings(host, "")


@remedy("no-tcp")
def test_records_that_need_tcp_arrive_once_the_ban_is_lifted(site):
    one, two = site.lab.hosts
    site.run(TCP_BANS["all ports"].script, check=True)
    one.json("network", "create", "big", *(f"--label=key{number}={'x' * 200}" for number in range(10)))
    printed(two, f"TCP connections to host1 fail.*{PING}")  # the record does not fit into a datagram
    ping = found(one, "records have not matched")["remedy"]
    advice = cause(one, ping, "does not answer over TCP, although host2's gossip arrives")
    follow(site, cause(two, advice.partition("there: ")[2], "host2 drops connections"))
    all_is_well(site)
    two.wait_network("big")
    wait_for("the finding ends", NOTICED_S, lambda: not findings(one, "records have not matched"))


def test_the_advice_for_a_kernel_that_stays_wrong_shows_the_cause(site):
    host, out = site.host, "web 192.0.2.254"
    run(host, "iptables-legacy -P FORWARD DROP")
    command = printed(host, "kernel: .* for the cause, run: (.*)")
    assert found(host, "differs from the desired state")["remedy"] == command
    assert not site.flows(out)
    run(host, re.search("iptables-legacy filter FORWARD.*; run: (.*)", shown(host, command))[1])
    all_is_well(site)
    assert site.flows(out)


# --- the MTU ------------------------------------------------------------------------------------------------


@remedy("mtu-mismatch")
@pytest.mark.parametrize(
    ("where", "device", "says"),
    [("lan", "p2", "raise the path's MTU"), ("host2", "eth0", "host2 1400; set the same MTU on all hosts")],
)
def test_the_mtu_is_raised_again(site, where, device, says):
    site.run(f"{where}: ip link set {device} mtu 1400", check=True)
    run(site.host, "meshctl reload")  # measures the paths again
    printed(site.host, f"({says})")
    assert not site.flows("web db")
    site.run(f"{where}: ip link set {device} mtu 1500", check=True)
    all_is_well(site)


# --- the host itself ----------------------------------------------------------------------------------------


@remedy("disk")
def test_space_is_freed_on_a_full_disk(site):
    host = site.host
    host.stop()
    run(host, "cp -a /var/lib/meshd /run/kept; mount -t tmpfs -o size=100m disk /var/lib/meshd")
    run(host, "cp -a /run/kept/. /var/lib/meshd")
    host.start()
    host.run("sh", "-c", "head -c 101M /dev/zero >/var/lib/meshd/ballast")
    assert re.search("100% /var/lib/meshd", run(host, found(host, "0 MiB free")["remedy"]))
    assert any(host.meshctl("network", "create", f"net{number}").returncode for number in range(100))
    printed(host, "(No space left on device; free space on that file system)")
    run(host, "rm /var/lib/meshd/ballast")
    all_is_well(site)
    assert not findings(host, "MiB free")
    late = host.json("attach", "blue", "--netns", f"/run/netns/{site.lab.container('late')}")
    wait_for("traffic flows", NOTICED_S, lambda: site.flows(f"db {late['ips'][0].partition('/')[0]}"))


def test_the_advice_for_a_slow_daemon_shows_the_program_that_takes_its_cpu(site, tmp_path):
    host, hog = site.host, shutil.copy("/bin/sh", tmp_path / "hog")
    with subprocess.Popen([hog, "-c", "ulimit -t 60; while :; do :; done"]) as busy:
        try:
            # Starving the daemon for real would starve the other tests too, so it is paused instead.
            os.kill(host.pid, signal.SIGSTOP)
            time.sleep(4)
            os.kill(host.pid, signal.SIGCONT)
            assert re.search(rf"{busy.pid} .* hog", run(host, found(host, "event loop lag")["remedy"]))
        finally:
            busy.kill()
    wait_for("the finding ends", 2 * NOTICED_S, lambda: not findings(host, "event loop lag"), 5)
    all_is_well(site)


@pytest.mark.parametrize("is_unsafe", [True, False])
def test_an_older_host_is_upgraded(site, is_unsafe):
    two = site.lab.hosts[1]
    with released_package(site.lab, *[] if is_unsafe else ["HEAD"]) as package:
        init = package / "__init__.py"
        init.write_text(init.read_text().replace(__version__, "0.0.9"))
        two.stop()
        two.start(package)
        says = (
            "host2 runs a version .* upgrade meshd there"
            if is_unsafe
            else "0.0.9 elsewhere; upgrade the older hosts"
        )
        assert found(site.host, says)["check"] == "versions"
        restart(two)
    wait_for("the finding ends", NOTICED_S, lambda: not findings(site.host, "upgrade"))
    all_is_well(site)


# --- admission ----------------------------------------------------------------------------------------------


@remedy("invitation")
def test_an_expelled_host_rejoins_as_a_new_one(site3):
    one, _, three = site3.lab.hosts
    three.stop()
    one.json("expel", "host3")
    three.start()
    command = printed(three, "this host was expelled; to rejoin as a new host, .* then run here: (.*)")
    run(three, command.replace("TOKEN", one.json("token")["token"]))
    three.wait_network("blue")
    late = three.json("attach", "blue", "--netns", f"/run/netns/{site3.lab.container('late')}")
    wait_for("traffic flows", NOTICED_S, lambda: site3.flows(f"web {late['ips'][0].partition('/')[0]}"))
    all_is_well(site3)


# --- alarms that are raised only after minutes --------------------------------------------------------------


def new_host(site, seed):
    """Set host2 up as a new host that has met nobody, while host1 is stopped."""
    one, two = site.lab.hosts
    token = one.json("token")["token"]
    run(two, "meshctl leave")
    wait_for("it has left", NOTICED_S, lambda: not two.alive)
    one.stop()
    set_up_anew(two, token)
    restart(two, gossip={"seeds": [seed]})


def both_move(site):
    site.host.stop()
    readdress(site.lab.hosts[1], "192.0.2.12")
    readdress(site.host, "192.0.2.11")


def takes_host1s_address(site):
    readdress(site.lab.hosts[1], "192.0.2.1")


LONELY = {
    "cut off": lambda site: plug(site.host, False),
    "moved": both_move,
    "off": lambda site: site.host.kill(),
    "same address": takes_host1s_address,
    "stopped seed": lambda site: new_host(site, "192.0.2.1"),
    "wrong seed": lambda site: new_host(site, "192.0.2.77"),
}


@pytest.fixture(scope="module")
def lonely(tmp_path_factory):
    """Sites whose host2 reaches nobody. They are broken together, so that the tests wait only once."""
    with ExitStack() as stack:
        sites = {name: stack.enter_context(new_site(tmp_path_factory.mktemp("lonely"))) for name in LONELY}
        for name, site in sites.items():
            LONELY[name](site)
        yield sites


@remedy("alone")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", ["cut off", "moved", "off", "same address"])
def test_a_host_that_is_alone_finds_its_peer_or_forgets_it(lonely, name):
    site = lonely[name]
    one, two = site.lab.hosts
    advice = printed(two, "none of the other hosts is reachable: host1; (.*)", SOLITUDE_TOLD_S + NOTICED_S)
    if name == "cut off":
        assert "check that UDP and TCP to them are open" in advice
        plug(one, True)
    elif name == "moved":
        two.configure(gossip={"seeds": ["192.0.2.11"]})
        run(two, re.search(r"in \[gossip\] seeds, then (.*?);", advice)[1])
    elif name == "same address":
        assert "host1 has the same address as this host, 192.0.2.1: change one of the two" in advice
        readdress(two, two.address)
    else:
        run(two, advice.partition("permanently off: ")[2])
        takes_over(site, two, "web")
    all_is_well(site)


def takes_over(site, host, name):
    """Attach a container's namespace anew on ``host``, with the address that it had."""
    site.shell(name, "ip link del eth0")
    attach = (
        "attach",
        "blue",
        "--netns",
        f"/run/netns/{site.enter[name][-1]}",
        "--ip",
        str(site.words[name]),
    )
    wait_for("the address is free", NOTICED_S, lambda: not host.meshctl(*attach).returncode)


@remedy("unanswered-seeds")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", ["stopped seed", "wrong seed"])
def test_a_new_host_gets_a_seed_that_answers(lonely, name):
    site = lonely[name]
    one, two = site.lab.hosts
    says = r"none of the seeds answers: .* meshd is running there .* in \[gossip\] seeds, then: (.*)"
    command = printed(two, says, SOLITUDE_TOLD_S + NOTICED_S)
    one.start()
    if name == "wrong seed":
        two.configure(gossip={"seeds": [one.address]})
        run(two, command)
    takes_over(site, two, "db")
    all_is_well(site)
