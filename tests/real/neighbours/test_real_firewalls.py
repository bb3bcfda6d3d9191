"""meshd beside Debian's firewalld and ufw: its warnings are true, and the commands that it prints work.

The firewall runs on a booted system that shares the network namespace of a lab's host."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.files import ROOT as LABS
from meshctl.lab.host import Host
from tests.lab import wireguard
from tests.lab.labtools import Attached, no_ping_is_lost
from tests.real.rigs.booted import BootedHost, base, wait_for
from tests.support import manual
from tests.support.acceleration import accelerate, is_fast, skip_unless_supported, state, talk
from tests.support.lab_lanaddress import ADDRESSES, wait_for_holder
from tests.support.lab_services import set_br_netfilter
from tests.support.laptop import laptop_on
from tests.support.published import BOTH, LAN_V4, LAN_V6, SERVER, V4, V6, asked, server_in
from tests.support.safety import promise
from tests.support.sockets import Server, answers, connect
from tests.support.uplinks import CLIENT, SECOND, second_uplink

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

NOTICED_S = 75.0  # two periodic comparisons
FIREWALL_CHECKS = ("other firewalls", "names")
NEWER_NFT = """#!/bin/sh
exec {root}/usr/bin/ld.so --library-path {libraries} {root}/usr/sbin/nft "$@"
"""

OPEN_PORTS = manual.lines(manual.page("docs/operation/firewalls.md"), ".*7947")
LET_OUT = "ufw route allow in on mo+ out on eth0"
KEEP_IN = "ufw route deny in on mo+ out on eth0"
OPEN_PUBLISHED_PORTS = (
    "ufw allow 8080:8082/tcp; ufw allow 8080:8082/udp",
    "firewall-cmd --permanent --add-port=8080-8082/tcp --add-port=8080-8082/udp",
)
HOSTS_GUIDE = manual.page("docs/guides/hosts.md")


class Site(NamedTuple):
    lab: Lab
    host: Host
    system: BootedHost  # where the firewall's commands run
    web: Attached  # on the host with the firewall
    db: Attached  # on the other host


@pytest.fixture
def network_flags() -> tuple[str, ...]:
    return ()


@pytest.fixture
def release() -> str:
    return "trixie"


@pytest.fixture
def site(tmp_path: Path, network_flags: tuple[str, ...], release: str) -> Iterator[Site]:
    """Two hosts with a container each. The first has the release's nft, and its firewalls, switched off."""
    root = base("firewalld", "ufw", release=release)
    lab = Lab.up(2, tmp_path / "lab")
    shown = LABS / f"nft-{lab.id}"
    system = None
    try:
        system = BootedHost(lab.id, 1, [root], tmp_path)
        (system.root / "etc/systemd/system/multi-user.target.wants/firewalld.service").unlink()
        system.boot()
        (libraries,) = root.glob("usr/lib/*-linux-gnu*")
        script = tmp_path / "nft"
        script.write_text(NEWER_NFT.format(root=shown, libraries=shown / libraries.relative_to(root)))
        script.chmod(0o755)
        lab.mounts |= {root: shown, script: Path("/usr/sbin/nft")}
        host = lab.hosts[0]
        host.stop()
        host.configure(feeds={"prometheus": True})
        host.start()
        host.json("network", "create", "blue", "--ipv6", *network_flags)
        publish = ("--publish", "8080:80", "--publish", "8080:80/udp")
        web, db = attach(lab, host, "web", *publish), attach(lab, lab.hosts[1], "db")
        with server_in(lab.lan, SERVER), server_in(web.ns, SERVER):
            yield Site(lab, host, system, web, db)
    finally:
        if system is not None:
            system.remove()
        lab.down()
        shutil.rmtree(shown, ignore_errors=True)


def attach(lab: Lab, host: Host, name: str, *flags: str) -> Attached:
    host.wait_network("blue")
    ns = lab.container(name)
    return Attached(
        host, ns, host.json("attach", "blue", "--netns", f"/run/netns/{ns}", "--name", name, *flags)
    )


def documented(program: str, *, outgoing: bool = False) -> str:
    """Return the manual's commands that open meshd's ports, for incoming or for outgoing packets.

    Those for incoming packets also open the ports that the tests publish.
    """
    opening = (line for line in (*OPEN_PORTS, *OPEN_PUBLISHED_PORTS) if line.startswith(program))
    return "\n".join(line for line in opening if (" out " in line) == outgoing)


def complaints(host: Host) -> dict[str, str]:
    """Return the remedies that `meshctl doctor` prints for firewalls, by check."""
    found = json.loads(host.meshctl("-o", "json", "doctor").stdout)
    return {
        row["check"]: row["remedy"]
        for row in found
        if row["check"] in FIREWALL_CHECKS and row["state"] != "ok"
    }


def follow_advice(site: Site, check: str) -> None:
    wait_for(f"a complaint about {check}", lambda: bool(complaints(site.host).get(check)), NOTICED_S)
    site.system.sh(complaints(site.host)[check])


def gets_out(site: Site, seconds: float = 15.0) -> list[bool]:
    answers = asked(
        site.web.ns, *((kind, ip, 80) for kind in BOTH for ip in (LAN_V4, LAN_V6)), seconds=seconds
    )
    return [answer in (V4, V6) for answer in answers]


def finds_names(site: Site, name: str = "db") -> bool:
    script = f"echo nameserver $0 >$1; mount --bind $1 /etc/resolv.conf; exec getent ahostsv4 {name}.blue.mesh.internal"
    command = ["ip", "netns", "exec", site.web.ns, "sh", "-ec", script]  # in a mount namespace of its own
    scratch = site.lab.dir / "resolv.conf"
    return all(
        site.db.v4
        in subprocess.run([*command, server, scratch], capture_output=True, text=True, check=False).stdout
        for server in ("169.254.53.53", "fd53::53")
    )


def reads_feed(site: Site) -> bool:
    curl = ["ip", "netns", "exec", site.web.ns, "curl", "--silent", "--noproxy", "*", "--max-time", "5"]
    return all(
        site.db.v4
        in subprocess.run(
            [*curl, f"http://{server}:7954/prometheus"], capture_output=True, text=True, check=False
        ).stdout
        for server in ("169.254.53.53", "[fd53::53]")
    )


def all_works(site: Site) -> None:
    wait_for("the complaints to end", lambda: not complaints(site.host), NOTICED_S)
    wait_for("an empty diff", lambda: site.host.get("diff")["in_sync"], NOTICED_S)
    wait_for("the alert to end", lambda: "meshd_kernel_missing 0" in metrics(site.host), NOTICED_S)
    wait_for("names", lambda: finds_names(site), NOTICED_S)
    wait_for("the feed", lambda: reads_feed(site), NOTICED_S)
    assert all(gets_out(site))
    assert (
        asked(site.lab.lan, *((kind, ip, 8080) for kind in BOTH for ip in (V4, V6))) == [LAN_V4, LAN_V6] * 2
    )
    no_ping_is_lost([(site.web, site.db), (site.db, site.web)])


def metrics(host: Host) -> str:
    return host.meshctl("metrics").stdout


def start_firewalld(site: Site, *permanent: str) -> None:
    site.system.sh("systemctl start firewalld")
    site.system.sh("\n".join([documented("firewall-cmd"), *permanent, "firewall-cmd --reload"]))


@pytest.mark.remedy("forward-chain")
def test_firewalld_the_printed_command_lets_containers_out_and_survives_a_reload(site: Site) -> None:
    start_firewalld(site)
    with promise("meshd opens nothing that the host's firewall forbids"):
        assert not any(gets_out(site, seconds=0.5))
    follow_advice(site, "other firewalls")
    all_works(site)
    site.system.sh("firewall-cmd --reload")
    all_works(site)


@pytest.mark.remedy("forward-chain")
def test_firewalld_with_a_zone_that_claims_the_containers_addresses(site: Site) -> None:
    start_firewalld(site, "firewall-cmd --permanent --zone=home --add-source=10.0.0.0/8")
    wait_for("a remedy for this zone", lambda: "priority" in str(complaints(site.host)), NOTICED_S)
    follow_advice(site, "other firewalls")
    all_works(site)


@pytest.mark.parametrize("firewall", ["firewalld", "ufw"])
def test_accelerated_connections_pass_and_return_to_the_bridge(site: Site, firewall: str) -> None:
    """ufw passes the proof, so acceleration goes on until it is turned off. firewalld ends it."""
    skip_unless_supported()
    set_br_netfilter(site.lab, True)
    if firewall == "ufw":
        site.system.sh(f"{documented('ufw')}\nufw --force enable")
        all_works(site)
    wait_for("acceleration", lambda: state(site.host)["endpoints"], NOTICED_S)
    with closing(Server(site.web.ns, "web")), closing(Server(site.db.ns, "db")), ExitStack() as stack:
        connections = [
            stack.enter_context(connect(client.ns, ip, 8000, kind))
            for client, server in ((site.web, site.db), (site.db, site.web))
            for ip in server.ips
            for kind in BOTH
        ]
        assert all(is_fast(site.host, each) for each in connections)
        if firewall == "ufw":
            accelerate(site.host, on=False)
        else:
            start_firewalld(site)
            follow_advice(site, "other firewalls")
            wait_for("the ordinary path", lambda: state(site.host)["firewall"], NOTICED_S)
        for each in connections:
            talk(each)
    all_works(site)


@pytest.mark.parametrize("release", ["bookworm", "trixie"])
def test_firewalld_the_printed_command_opens_a_closed_port_in_the_interfaces_zone(site: Site) -> None:
    def answered(port: int, seconds: float = 0.5) -> list[bool]:
        found = asked(site.lab.lan, *(("tcp", ip, port) for ip in (V4, V6)), seconds=seconds)
        return [each in (LAN_V4, LAN_V6) for each in found]

    def closed() -> dict[str, dict]:
        return {each["ports"]: each for each in site.host.get("closed-ports")}

    work = "firewall-cmd --permanent --zone=work"  # the default zone, which opens the ports, has no say
    start_firewalld(
        site,
        documented("firewall-cmd").replace("--add-port=7947/tcp", "--zone=work --add-port=7947/tcp"),
        f"{work} --add-interface=eth0",
        f"{work} --add-rich-rule 'rule port port=8081 protocol=tcp reject'",
        f"{work} --add-rich-rule 'rule family=ipv4 source address=10.9.0.0/16 port port=8082 protocol=tcp accept'",
        f"{work} --add-service=http",
    )
    published = (f"--publish={each}:80" for each in (8081, 8082, f"{V4}:8083", 80))
    with server_in(attach(site.lab, site.host, "more", *published).ns, SERVER):
        found = closed()
        assert {ports: each["open_to_some"] for ports, each in found.items()} == {
            "8080/udp": False,
            **{f"{port}/tcp": port == 8082 for port in range(8080, 8084)},
        }
        wait_for("the open port", lambda: all(answered(80)), NOTICED_S)
        for port in range(8080, 8084):
            with promise("a printed command opens no other port"):
                assert not any(answered(port))
            site.system.sh(found[f"{port}/tcp"]["command"])
            assert answered(port, 5) == [True, port != 8083]
        site.system.sh("firewall-cmd --reload")
        assert [*closed()] == ["8080/udp"]


def test_firewalld_that_trusts_the_subnets_instead_of_the_bridges_raises_no_alert(site: Site) -> None:
    subnets = [subnet for network in site.host.get("networks") for subnet in network["subnets"]]
    start_firewalld(
        site, *(f"firewall-cmd --permanent --zone=trusted --add-source={each}" for each in subnets)
    )
    all_works(site)


def test_firewalld_that_does_not_own_its_table_needs_no_command(site: Site) -> None:
    site.system.sh("sed -i s/^NftablesTableOwner=.*/NftablesTableOwner=no/ /etc/firewalld/firewalld.conf")
    start_firewalld(site)
    all_works(site)
    site.system.sh("firewall-cmd --reload")
    all_works(site)

    site.system.sh(f"""
        firewall-cmd --permanent --zone=public --add-interface=eth0  # a policy needs a zone that is in use
        policy="firewall-cmd --permanent --policy site"
        firewall-cmd --permanent --new-policy site; $policy --add-ingress-zone ANY; $policy --add-egress-zone ANY
        $policy --add-rich-rule "rule family=ipv4 destination address={LAN_V4} reject"; firewall-cmd --reload
    """)  # fmt: skip
    wait_for("an empty diff", lambda: site.host.get("diff")["in_sync"], NOTICED_S)
    got_out = gets_out(site)
    with promise("meshd opens nothing that the host's firewall forbids"):
        assert not any(got_out[::2])
    assert got_out == [False, True] * 2


@pytest.mark.remedy("names")
def test_ufw_needs_no_command_unless_meshd_may_not_add_rules(site: Site) -> None:
    site.system.sh(f"{documented('ufw')}\nufw --force enable")
    all_works(site)
    site.system.sh("ufw reload")
    all_works(site)

    (subnet, _) = site.host.get("networks", "blue")["subnets"]
    site.system.sh(f"ufw deny from {subnet}")
    follow_advice(site, "names")
    all_works(site)
    site.system.sh(f"ufw delete deny from {subnet}; ufw delete allow in on mo+ to 169.254.53.53")

    site.host.configure(firewall={"open_forward": False})
    site.host.json("reload")
    follow_advice(site, "names")
    with promise("meshd opens nothing that the host's firewall forbids"):
        assert not any(gets_out(site, seconds=0.5))
    site.system.sh("ufw route allow in on mo+; ufw route allow out on mo+")
    all_works(site)


@contextmanager
def services(site: Site) -> Iterator[str]:
    """Publish `web` on port 8081 and `db` on 8082, as services. Yield a client on the first host's second uplink."""
    with server_in(site.db.ns, SERVER), second_uplink(site.lab, site.host) as far:
        for name, port in (("web", 8081), ("db", 8082)):
            ports = (
                "--port",
                "80",
                "--port",
                "80/udp",
                "--publish",
                f"{port}:80",
                "--publish",
                f"{port}:80/udp",
            )
            site.host.json("service", "create", "blue", name, *ports, "--check", "tcp")
        yield far


def unanswered(site: Site, far: str) -> list[tuple[str, str, int]]:
    """Call all ports on both hosts and on the second uplink, and return the calls that failed."""
    other = [wires.address(2, version) for version in (4, 6)]
    ways = [(site.lab.lan, (V4, V6), (LAN_V4, LAN_V6), port) for port in (8080, 8081, 8082)]
    ways += [(far, SECOND, CLIENT, port) for port in (8080, 8081, 8082)]
    ways += [(site.lab.lan, other, (LAN_V4, LAN_V6), 8081)]
    ways += [(site.web.ns, site.host.get("services", "db")["ips"], site.web.ips, 80)]
    return [
        (kind, ip, port)
        for ns, ips, sources, port in ways
        for ip, source in zip(ips, sources, strict=True)
        for kind in BOTH
        if asked(ns, (kind, ip, port), seconds=0.3) != [source]
    ]


def all_ports_work(site: Site, far: str) -> None:
    try:
        wait_for("all ports to answer", lambda: not unanswered(site, far), NOTICED_S)
    except AssertionError:
        print(unanswered(site, far), complaints(site.host))
        raise
    wait_for("the complaints to end", lambda: not complaints(site.host), NOTICED_S)


def configure_firewalld(site: Site, setting: str, value: str) -> None:
    site.system.sh(
        f"sed -i s/^{setting}=.*/{setting}={value}/ /etc/firewalld/firewalld.conf; firewall-cmd --reload"
    )


def follow_advice_about(site: Site, words: str) -> None:
    wait_for(words, lambda: words in site.host.meshctl("status").stdout, NOTICED_S)
    follow_advice(site, "other firewalls")


@pytest.mark.remedy("port-blocked")
def test_published_ports_behind_the_strict_settings_of_firewalld(site: Site) -> None:
    start_firewalld(site, "firewall-cmd --permanent --zone=trusted --add-interface=mo+")
    with services(site) as far:
        all_ports_work(site, far)
        configure_firewalld(site, "IPv6_rpfilter", "loose-forward")
        all_ports_work(site, far)

        configure_firewalld(site, "IPv6_rpfilter", "strict-forward")
        assert {ip for _, ip, _ in unanswered(site, far)} >= {SECOND[1]}
        follow_advice_about(
            site, "firewalld (IPv6_rpfilter) blocks published port 8080/tcp of endpoint web on eth1"
        )
        all_ports_work(site, far)

        configure_firewalld(site, "StrictForwardPorts", "yes")
        assert ("tcp", V4, 8082) in unanswered(site, far)
        follow_advice_about(site, "firewalld (StrictForwardPorts) blocks published port 8080/tcp")
        follow_advice(site, "names")
        all_ports_work(site, far)
        wait_for("names", lambda: finds_names(site, "all.db"), NOTICED_S)


@pytest.mark.remedy("port-blocked")
@pytest.mark.parametrize("network_flags", [("--host-access",)])
def test_a_network_with_host_access_behind_the_reverse_path_filter_of_firewalld(site: Site) -> None:
    def host_gets_in() -> bool:
        return ":" in asked(site.host.ns, ("tcp", site.web.v6, 80), seconds=0.5)[0]

    set_br_netfilter(site.lab, False)
    start_firewalld(site, "firewall-cmd --permanent --zone=trusted --add-interface=mo+")
    with services(site) as far:
        all_ports_work(site, far)
        assert all(gets_out(site))
        assert host_gets_in()

        configure_firewalld(site, "IPv6_rpfilter", "strict-forward")
        assert ("tcp", V6, 8080) in unanswered(site, far)
        follow_advice_about(site, "firewalld (IPv6_rpfilter) blocks containers' packets from network blue")
        all_ports_work(site, far)

        set_br_netfilter(site.lab, True)
        assert not host_gets_in()
        follow_advice_about(site, "(IPv6_rpfilter) blocks this host's own packets into network blue")
        all_ports_work(site, far)
        assert host_gets_in()


def host_rule(program: str, host: Attached, port: int) -> str:
    """Return the guide's rule for a port of an attached host, for both of the host's addresses."""
    rule = re.search(rf"`({program} [^`]*10\.168\.184\.1[^`]*)`", HOSTS_GUIDE)[1]
    rule = re.sub(r"\b(22|5432)\b", str(port), rule)
    return "\n".join(
        rule.replace("10.168.184.1", ip).replace("ipv4", f"ipv{family}")
        for family, ip in zip((4, 6), host.ips, strict=True)
    )


@pytest.mark.parametrize("firewall", ["firewalld", "ufw"])
def test_an_attached_host_behind_its_firewall_with_the_guides_rules(site: Site, firewall: str) -> None:
    def callers_admitted() -> set[bool]:
        return {answers(each.ns, ip, 8000) for each in (site.web, site.db, plain) for ip in host.ips}

    set_br_netfilter(site.lab, False)
    if firewall == "ufw":
        site.system.sh(f"{documented('ufw')}\nufw --force enable")
    else:
        start_firewalld(site, "firewall-cmd --permanent --zone=trusted --add-interface=mo+")
    plain = attach(site.lab, site.lab.hosts[1], "plain")  # unlike web and db, it is no service's backend
    with services(site) as far, closing(Server(site.host.ns, "host")):
        all_ports_work(site, far)
        host = Attached(site.host, site.host.ns, site.host.json("attach", "blue", "--host"))
        assert all(gets_out(site))
        all_ports_work(site, far)
        for ips in (site.web.ips, site.db.ips, site.host.get("services", "db")["ips"]):
            assert asked(host.ns, *(("tcp", ip, 80) for ip in ips)) == host.ips
        if firewall == "ufw":
            with promise("meshd opens nothing that the host's firewall forbids"):
                assert callers_admitted() == {False}
            for caller in (plain, site.db):
                said = caller.host.meshctl(
                    "-o", "json", "trace", caller.name, "host1", "--port", "8000"
                ).stdout
                rule = re.search("iptables .*", json.loads(said)["remedy"])[0]
                assert "--dport 8000" in rule
                site.system.sh(rule)
                assert answers(caller.ns, host.v4, 8000)
            site.system.sh(host_rule("ufw", host, 8000))
            assert callers_admitted() == {True}
        else:
            assert callers_admitted() == {True}
            site.system.sh(f"{host_rule('firewall-cmd', host, 8000)}\nfirewall-cmd --reload")
            assert callers_admitted() == {False}
        site.host.json("detach", "blue", "--host")
        all_ports_work(site, far)


def follow_refusal(site: Site, *command: str) -> str:
    """Run a command that firewalld's reverse-path filter stands in the way of. Run its remedy, and return that."""
    refused = site.host.meshctl(*command)
    assert refused.returncode
    assert re.search(r"firewalld \(IPv6_rpfilter\) blocks .*; nothing was changed", refused.stderr)
    assert all(gets_out(site))
    remedy = re.search("to allow that, run: (.*)", refused.stderr)[1]
    site.system.sh(remedy)
    return remedy


@pytest.mark.remedy("port-blocked")
@pytest.mark.parametrize(("release", "value"), [("bookworm", "no"), ("trixie", "loose")])
def test_commands_that_firewalld_would_make_drop_ipv6_are_refused_with_a_remedy(
    site: Site, value: str
) -> None:
    def host_gets_in() -> bool:
        return ":" in asked(site.host.ns, ("tcp", site.web.v6, 80), seconds=3)[0]

    def restore_default() -> None:
        site.system.sh("sed -i /^IPv6_rpfilter/d /etc/firewalld/firewalld.conf; firewall-cmd --reload")

    attach_host = ("attach", "blue", "--host")
    encrypt = ("network", "update", "blue", "--encrypted")
    set_br_netfilter(site.lab, False)
    start_firewalld(site, "firewall-cmd --permanent --zone=trusted --add-interface=mo+")
    with wireguard.on_hosts(*site.lab.hosts):
        site.host.json(*attach_host)
        assert f"IPv6_rpfilter={value}" in follow_refusal(site, *encrypt)
        site.host.json(*encrypt)
        assert all(gets_out(site))

        restore_default()
        assert not all(gets_out(site, seconds=0.5))
        follow_advice_about(site, "firewalld (IPv6_rpfilter) blocks containers' packets from network blue")
        assert all(gets_out(site))

        for br_netfilter, needed in ((False, value), (True, "no")):
            site.host.json("detach", "blue", "--host")
            restore_default()
            set_br_netfilter(site.lab, br_netfilter)
            assert f"IPv6_rpfilter={needed}" in follow_refusal(site, *attach_host)
            site.host.json(*attach_host)
            assert all(gets_out(site))
            assert host_gets_in()


@pytest.mark.remedy("port-blocked")
def test_published_ports_behind_a_firewalld_policy_that_denies_outgoing_traffic(site: Site) -> None:
    policy = "firewall-cmd --permanent --policy=out"
    start_firewalld(
        site,
        "firewall-cmd --permanent --zone=trusted --add-interface=mo+",
        f"firewall-cmd --permanent --new-policy=out; {policy} --add-ingress-zone=HOST",
        f"{policy} --add-egress-zone=ANY",
        f"{policy} --set-target=REJECT; {policy} --add-protocol=ipv6-icmp",
        f"{policy} --add-port=7947/tcp --add-port=7947/udp --add-port=4789/udp",
    )
    with services(site) as far:
        follow_advice_about(site, "firewalld blocks the clients that other hosts forward to service web")
        all_ports_work(site, far)


@pytest.mark.remedy("forward-chain")
@pytest.mark.parametrize("decision", ["the printed command", "one port", "closed"])
def test_ufw_that_denies_outgoing_traffic_keeps_containers_in(site: Site, decision: str) -> None:
    site.system.sh("\n".join([documented("ufw"), documented("ufw", outgoing=True), "ufw --force enable"]))
    all_works(site)
    site.system.sh("ufw default deny outgoing")
    wait_for("the alarm", lambda: "outgoing traffic" in site.host.meshctl("status").stdout, NOTICED_S)
    with promise("containers get out only where the host's own programs may"):
        assert not any(gets_out(site, seconds=0.5))
    wait_for("names", lambda: finds_names(site), NOTICED_S)
    assert asked(site.lab.lan, ("tcp", V4, 8080), ("udp", V6, 8080)) == [LAN_V4, LAN_V6]
    no_ping_is_lost([(site.web, site.db), (site.db, site.web)])

    if decision == "the printed command":
        assert complaints(site.host)["other firewalls"] == LET_OUT
        site.system.sh(f"{LET_OUT}; ufw reload")
        all_works(site)
        return
    rule = f"{LET_OUT} to any port 80 proto tcp" if decision == "one port" else KEEP_IN
    site.system.sh(f"{rule}; ufw reload")
    wait_for("the complaints to end", lambda: not complaints(site.host), NOTICED_S)
    with promise("containers get out only where the host's own programs may"):
        assert not any(gets_out(site, seconds=0.5)[2 if decision == "one port" else 0 :])
    assert decision == "closed" or asked(site.web.ns, ("tcp", LAN_V4, 80), ("tcp", LAN_V6, 80)) == [V4, V6]


@pytest.mark.remedy("port-blocked")
def test_published_ports_behind_ufw_that_denies_everything_by_default(site: Site) -> None:
    defaults = f"ufw default deny outgoing; ufw default deny routed; {KEEP_IN}"
    site.system.sh(
        "\n".join([documented("ufw"), documented("ufw", outgoing=True), defaults, "ufw --force enable"])
    )
    with services(site) as far:
        all_ports_work(site, far)
        with promise("meshd opens nothing that the host's firewall forbids"):
            assert (
                asked(site.host.ns, ("tcp", LAN_V4, 80), ("tcp", site.web.v4, 80), seconds=0.5)
                == ["TimeoutError"] * 2
            )

        site.system.sh("ufw route deny to any port 80")
        assert ("tcp", V4, 8082) in unanswered(site, far)
        follow_advice_about(site, "ufw blocks published port 8080/tcp of endpoint web")
        all_ports_work(site, far)

        site.host.configure(firewall={"open_forward": False})
        site.host.json("reload")
        site.system.sh("ufw allow in on mo+ to 169.254.53.53; ufw allow in on mo+ to fd53::53")
        follow_advice_about(site, "ufw blocks the clients that other hosts forward to service web")
        all_ports_work(site, far)


@pytest.mark.remedy("client-port-blocked")
@pytest.mark.parametrize("firewall", ["firewalld", "ufw"])
def test_the_printed_command_opens_a_wireguard_clients_port(
    site: Site, firewall: str, tmp_path: Path
) -> None:
    if firewall == "ufw":
        site.system.sh("\n".join([documented("ufw"), "ufw --force enable"]))
    else:
        start_firewalld(site, "firewall-cmd --permanent --zone=trusted --add-interface=mo+")
    with laptop_on(site.lab.id, tmp_path) as laptop:
        laptop.up(site.host.json("client", "add", "blue", "laptop")["config"])
        assert not laptop.pings(site.db.v4)
        follow_advice_about(site, f"{firewall} blocks UDP port 17950 of client laptop")
        laptop.reaches(site.web.v4, site.db.v4)
        wait_for("names", lambda: site.db.v4 in laptop.resolves("db"), NOTICED_S)
        wait_for("the complaints to end", lambda: not complaints(site.host), NOTICED_S)


@pytest.mark.parametrize("firewall", ["firewalld", "ufw"])
def test_a_lan_address_moves_to_and_from_a_host_with_a_firewall(site: Site, firewall: str) -> None:
    if firewall == "ufw":
        site.system.sh("\n".join([documented("ufw"), "ufw --force enable"]))
    else:
        start_firewalld(site, "firewall-cmd --permanent --zone=trusted --add-interface=mo+")
    flags = ["--port=80", "--port=80/udp", "--publish=8081:80", "--publish=8081:80/udp"]
    site.host.json("service", "create", "blue", "web", *flags, *(f"--lan-address={ip}" for ip in ADDRESSES))
    calls = [(kind, ip, 8081) for kind in BOTH for ip in ADDRESSES]
    for drained, heir in (site.lab.hosts, site.lab.hosts[::-1], site.lab.hosts):
        heir.json("undrain")
        drained.json("drain")
        assert wait_for_holder([heir]) is heir
        wait_for("answers", lambda: asked(site.lab.lan, *calls, seconds=1) == [LAN_V4, LAN_V6] * 2, NOTICED_S)
    assert not complaints(site.host)
