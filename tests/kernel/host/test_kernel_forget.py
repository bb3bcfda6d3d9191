"""What a purge takes out of the kernel: systemd/install-scripts/forget, run as root runs it after su(1), without sbin in its PATH. And what
it does with a state folder that is a file system of its own."""

import subprocess
import sys
from pathlib import Path

import pytest

from meshd.core.plan import marks, names
from meshd.core.plan.objects import Route
from meshd.core.plan.reserved_numbers import NAME_TABLE, UNREACHABLE_METRICS
from meshd.core.plan.tunnel import LOCAL_TABLE
from meshd.model import ID_BYTES
from meshd.system.kernel.namespace import Namespace
from tests.kernel.layout import ip
from tests.support.routing import write_limits

NETWORK = bytes(ID_BYTES)
SCRIPT = Path(__file__).parents[3] / "systemd/install-scripts/forget"
OURS, YARD = names.bridge(NETWORK), "yard0"


def test_a_purge_leaves_a_parent_that_carries_another_programs_device(netns, make_netns):
    other, alias = make_netns(), names.ownership_alias("c1c2c3c4", NETWORK)
    script = [
        *(f"link add {name} type bridge" for name in ("card0.1", "card0.2", "card0.3", YARD)),
        *(f"link set card0.{n} alias {alias}" for n in (1, 2, 3)),
        f"link set {YARD} alias {alias}:lan",
        f"link add link card0.1 name one netns {other.name} type macvlan",
        f"link add link {YARD} name two netns {other.name} type macvlan",
        "link add tunnel type vxlan id 5 dstport 4789 dev card0.2",
        f"link add link card0.3 name {names.shim(NETWORK)} type macvlan",
        f"link set {names.shim(NETWORK)} alias {alias}",
    ]
    netns.run("ip", "-batch", "-", input="\n".join(script))
    netns.run("sh", "-e", str(SCRIPT))  # as the package's postrm runs it
    left = [{link["ifname"] for link in ns.json("ip", "-j", "link")} - {"lo"} for ns in (netns, other)]
    assert left == [{"card0.1", "card0.2", YARD, "tunnel"}, {"one", "two"}]


def test_a_purge_takes_all_that_is_ours_and_leaves_a_bridge_that_has_the_hosts_card(netns):
    for line in (
        f"link add {OURS} type bridge",
        f"link set {OURS} alias {names.ownership_alias('c1c2c3c4', NETWORK)}",
        f"link add {YARD} type bridge",
        f"link set {YARD} alias {names.ownership_alias('c1c2c3c4', NETWORK)}:lan",
        "link add card0 type veth peer name wire0",
        f"link set card0 master {YARD}",
        *(f"link add card0.{n} type bridge" for n in (1, 2, 3)),  # for VLANs, which a kernel may lack
        *(f"link set card0.{n} alias {names.ownership_alias('c1c2c3c4', NETWORK)}" for n in (1, 2)),
        "addr add 192.0.2.1/24 dev card0.1",
    ):
        netns.run("ip", *line.split())
    netns.run(
        "nft",
        "add table inet meshd; add table ip6 meshd; add table bridge meshd-8472; add table inet meshd-mine",
    )
    netns.run("ip", "rule", "add", "from", "169.254.53.53", "lookup", "7953", "priority", "53")
    netns.run("ip", "-6", "rule", "add", "to", "fd6d:6573:6864:1:2::/80", "lookup", "local", "priority", "53")
    done = netns.run("env", "PATH=/usr/bin:/bin", "sh", str(SCRIPT))
    assert f"bridge {YARD} and its ports are left as they are" in done.stderr
    assert "card0.1, which this host uses, is left as it is" in done.stderr
    links = {link["ifname"]: link for link in netns.json("ip", "-j", "link")}
    assert {*links} == {"lo", YARD, "card0", "wire0", "card0.1", "card0.3"}
    assert links["card0"]["master"] == YARD
    assert not any("ifalias" in link for link in links.values())
    assert netns.run("nft", "list", "tables").stdout == "table inet meshd-mine\n"
    assert "7953" not in netns.run("ip", "rule").stdout
    assert netns.run("ip", "-6", "rule").stdout.count("lookup local") == 1


def test_a_purge_removes_the_routes_for_narrow_paths_which_belong_to_no_network(netns):
    netns.run("ip", "link", "add", OURS, "up", "type", "bridge")
    netns.run("ip", "link", "set", OURS, "alias", names.ownership_alias("c1c2c3c4", NETWORK))
    limits = {
        Route(OURS, ip(address), b"", table=table): 1300
        for address in ("10.1.0.2", "fd01::2")
        for table in (LOCAL_TABLE, NAME_TABLE)
    }
    with netns.call(Namespace) as kernel:
        netns.call(write_limits, kernel, limits)
        assert netns.run("ip", "route", "show", "table", "all").stdout.count("7946") == len(limits)
        found = netns.call(kernel.dump, "c1c2c3c4")
        assert (OURS in found.ours.links, found.ours.routes, found.foreign) == (True, {}, [])
    netns.run("sh", "-e", str(SCRIPT))
    assert "7946" not in netns.run("ip", "route", "show", "table", "all").stdout


def test_a_purge_removes_only_the_unreachable_routes_of_encrypted_networks(netns):
    def routes():
        return netns.run("sh", "-c", "ip route; ip -6 route").stdout

    def add(*metrics):
        for subnet in ("10.1.0.0/24", "fd01::/64"):
            for metric in metrics:
                netns.run("ip", *f"route add unreachable {subnet} proto kernel metric {metric}".split())

    netns.run("ip", "link", "set", "lo", "up")
    add(41000, 4_200_000_000)
    others = routes()
    add(UNREACHABLE_METRICS[0], UNREACHABLE_METRICS[-1])
    netns.run("sh", "-e", str(SCRIPT))
    assert routes() == others


def test_a_purge_removes_the_output_rules_and_routing_rules_of_services(netns):
    rules = """table inet fw { chain output { type filter hook output priority 0;
        oifname "modem0" drop comment "meshd: services"
        oifname "mo*" meta mark & 0xffff000 == 0x1000 accept comment "meshd-8472: services"
        oifname "mo*" accept comment "my services"
    }; }"""
    netns.run("nft", "-f", "-", input=rules)
    ours = [
        f"{marks.FORWARDED_REQUEST}/{marks.ALL} iif mo01234567 lookup 0x8001000",
        "0x80001000/0x80001000 iif lo lookup 0x80001000",
        "0x88001000/0x88001000 iif lo lookup 0x80001000",
        f"{marks.RETURN}/{marks.RETURN} iif mo01234567 lookup 0x8001000",
        f"{marks.RETURN}/{marks.RETURN} iif lo lookup 0x8001000",
        f"{marks.ACCESS}/{marks.ACCESS | marks.RETURN} iif lo lookup 0x80001000",
        "0x8001000/0x800ffff lookup 0x8001000",  # a stopped daemon leaves these three forms
        "0x7a120000/0x800ffff iif lo lookup 0x7a120000",
        "0x91120000/0x89001fff iif lo lookup 0x91120000",
    ]
    routing_rules = [*(f"{each} protocol kernel" for each in ours), "0x7 lookup 7"]
    for family in ("-4", "-6"):
        for rule in routing_rules:
            netns.run("ip", family, *f"rule add priority 53 fwmark {rule}".split())
    for rule in (f"fwmark {routing_rules[0]}", "from 169.254.53.53 lookup 7953", "not iif lo lookup 7955"):
        for priority in (50, 52):
            netns.run("ip", *f"rule add priority {priority} {rule}".split())
    netns.run("sh", "-e", str(SCRIPT))
    left = netns.run("nft", "list", "ruleset").stdout
    assert ("meshd" in left, "my services" in left) == (False, True)
    for family in ("-4", "-6"):
        left = netns.run("ip", family, "rule").stdout
        assert (left.count("fwmark"), "fwmark 0x7 " in left) == (1, True)
        assert "795" not in left


@pytest.mark.parametrize("program", ["iptables-nft", "ip6tables-nft"])
def test_a_purge_removes_the_rules_that_went_through_iptables_restore(netns, program):
    def listed():
        return netns.run(program, "-S").stdout

    netns.run("ip", "link", "add", "modem0", "type", "bridge")
    netns.run(program, "-A", "OUTPUT", "-o", "mo+", "-m", "comment", "--comment", "my services", "-j", "DROP")
    for chain in ("INPUT", "FORWARD", "OUTPUT"):
        netns.run(program, "-P", chain, "DROP")
    before = listed()
    with netns.call(Namespace) as kernel:
        for hook in ("input", "forward", "output"):
            netns.call(lambda hook=hook: kernel.openings.ensure(hook, wanted=True))
    netns.run("sh", "-ec", f'saved=$({program}-save); echo "$saved" | {program}-restore')
    assert listed().count('"meshd: services"') == 2
    assert "meshd: services" not in netns.run("nft", "list", "ruleset").stdout
    netns.run("sh", "-e", str(SCRIPT))
    assert listed() == before


MOUNTED = """
mount -t tmpfs none "$1/var/lib/meshd" && mkdir "$1/var/lib/meshd/old" && touch "$1/var/lib/meshd/journal" &&
"$2" uninstall --purge --root "$1" && ls -A "$1/var/lib/meshd"
"""


def test_a_purge_empties_a_state_folder_that_is_mounted_and_goes_on(netns, tmp_path):
    del netns  # for its need of root
    after = tmp_path / "opt/cni/bin/meshd"
    for folder in (tmp_path / "var/lib/meshd", after.parent):
        folder.mkdir(parents=True)
    after.touch()
    meshctl = Path(sys.executable).with_name("meshctl")
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", MOUNTED, "sh", tmp_path, meshctl],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout) == (0, "removed 2 files; nothing is left\n"), done.stderr
    assert not after.exists()


def test_a_purge_warns_if_nft_crashes(netns, tmp_path):
    (tmp_path / "nft").write_text("#!/bin/sh\nexit 139\n")
    (tmp_path / "nft").chmod(0o755)
    done = netns.run("env", f"PATH={tmp_path}:/usr/bin:/bin", "sh", "-e", str(SCRIPT))
    assert "meshd's firewall rules stay until the next boot" in done.stderr
