"""What the tables of iptables-legacy do with our bridges' packets, and when they are read at all."""

import ctypes
import errno
import shutil
from types import SimpleNamespace

import pytest

from meshd.core.plan.host import remedies
from meshd.system.kernel.firewall import blockers, foreign, legacy
from meshd.system.kernel.netlink.own_events import OwnEvents
from tests.kernel.scripted import raising

V4, V6 = "iptables-legacy", "ip6tables-legacy"


def load(netns, command, rules):
    """Replace the table. ``rules``: with semicolons between them."""
    if shutil.which(command) is None:
        pytest.skip(f"needs {command}")
    text = "\n".join(["*filter", ":site -", *rules.split("; "), "COMMIT", ""])
    done = netns.run(f"{command}-restore", "--wait", input=text, check=False)
    if "unable to initialize" in done.stderr:
        pytest.skip(f"needs a kernel with the tables of {command}")
    assert done.returncode == 0, done.stderr


SHUT = {
    "-A FORWARD -i mo+ -j DROP": True,
    "-A FORWARD -o mo+ -j REJECT": True,
    "-A FORWARD -i mo -j DROP; -A FORWARD -o mo -j DROP; -A FORWARD -i mo+ -o eth0 -j DROP": False,
    "-A FORWARD -s {ip} -j DROP; -A FORWARD -d {ip} -j DROP; -A FORWARD -p tcp -j DROP": False,
    "-A FORWARD ! -i mo+ -j DROP": False,
    "-A FORWARD -m comment --comment new -m conntrack --ctstate NEW -j DROP": False,
    "-A FORWARD; -A FORWARD -j MARK --set-mark 1; -A FORWARD -m comment --comment rest -j DROP": True,
    "-A INPUT -j ACCEPT; -A site -j RETURN; -A FORWARD -j site; -A FORWARD -j DROP": True,
    "-A site -j ACCEPT; -A FORWARD -j site; -A FORWARD -j DROP": False,
    "-A site -j DROP; -A FORWARD -j site": True,
}


@pytest.mark.parametrize(("command", "ip"), [(V4, "192.0.2.1"), (V6, "2001:db8::1")])
def test_only_rules_that_take_all_packets_of_our_bridges_decide(netns, command, ip):
    for rules, shut in SHUT.items():
        load(netns, command, rules.format(ip=ip))
        assert [each.command for each in netns.call(legacy.blocking_forward_chains)] == [command] * shut, (
            rules
        )
        assert netns.call(legacy.dns_blocking_firewalls) == []


@pytest.mark.parametrize("command", [V4, V6])
@pytest.mark.parametrize("default", ["", "-A FORWARD -j DROP"])
def test_the_printed_commands_put_the_accepts_behind_all_explicit_rules(netns, command, default):
    explicit = ["-A FORWARD -j site", "-A FORWARD -o br-1 -j DOCKER", "-A FORWARD -p tcp -j DROP"]
    load(netns, command, "; ".join([":FORWARD DROP", ":DOCKER -", *explicit, default]))
    (closed,) = netns.call(legacy.blocking_forward_chains)
    netns.run("sh", "-ec", remedies.iptables_accept_forwarded(*closed))
    added = [
        f"-A FORWARD {rule}" for rule in ("-i mo+ -o br-1 -j DROP", "-i mo+ -j ACCEPT", "-o mo+ -j ACCEPT")
    ]
    listed = netns.run(command, "-S", "FORWARD").stdout.splitlines()
    assert listed[1:] == [*explicit, *added, *filter(None, [default])]
    assert netns.call(legacy.blocking_forward_chains) == []


@pytest.mark.parametrize("command", [V4, V6])
def test_an_input_chain_that_drops_what_our_bridges_bring_is_named_by_its_command(netns, command):
    assert netns.call(legacy.dns_blocking_firewalls) == []
    assert netns.run("sh", "-c", "cat /proc/net/ip*_tables_names", check=False).stdout == ""
    load(netns, command, ":INPUT DROP")
    assert netns.call(legacy.dns_blocking_firewalls) == [command]
    elsewhere = "192.0.2.0/24" if command == V4 else "2001:db8::/32"
    load(netns, command, f":INPUT DROP; -A INPUT -i mo+ -d {elsewhere} -j ACCEPT")
    assert netns.call(legacy.dns_blocking_firewalls) == [command]
    (error,) = netns.call(
        lambda: blockers.dns_blocking_chains(foreign.ForeignTablesSnapshot(OwnEvents(), None), {})
    ).values()
    netns.run("sh", "-c", error.remedy)
    assert netns.call(legacy.dns_blocking_firewalls) == []
    load(netns, command, ":INPUT DROP; -A INPUT -i mo+ -j ACCEPT")
    assert netns.call(legacy.dns_blocking_firewalls) == []
    assert netns.call(legacy.dns_blocking_firewalls, "docker0") == [command]
    load(netns, command, ":INPUT DROP; -A INPUT -i docker0 -j ACCEPT")
    assert netns.call(legacy.dns_blocking_firewalls, "docker0") == []


def test_without_the_list_of_tables_one_is_read_only_where_that_loads_no_module(netns, monkeypatch):
    def read(error, *files):
        def path(name):
            return SimpleNamespace(read_text=raising(error), exists=lambda: name in files)

        monkeypatch.setattr(legacy, "Path", path)
        return [chain.command for chain in netns.call(legacy.blocking_forward_chains)]

    for command in (V4, V6):
        load(netns, command, ":FORWARD DROP")
    assert read(FileNotFoundError) == []
    assert read(PermissionError) == [V4, V6]
    assert read(PermissionError, "/proc/modules", "/sys/module/iptable_filter") == [V4]
    assert read(PermissionError, "/proc/modules", "/sys/module/ip6table_filter") == [V6]


def test_a_table_that_is_replaced_while_it_is_read_is_read_again_a_few_times(netns, monkeypatch):
    load(netns, V4, ":FORWARD DROP")
    assert netns.call(legacy.blocking_forward_chains)
    libc, errors = ctypes.CDLL(None, use_errno=True), []

    def getsockopt(fd, level, option, *rest):
        if option != legacy.GET_ENTRIES or not errors:
            return libc.getsockopt(fd, level, option, *rest)
        ctypes.set_errno(errors.pop())
        return -1

    monkeypatch.setattr(legacy, "_libc", SimpleNamespace(getsockopt=getsockopt))
    for failures, chains in (([errno.EAGAIN] * 4, 1), ([errno.EAGAIN] * 5, 0), ([errno.EPERM], 0)):
        errors[:] = failures
        assert len(netns.call(legacy.blocking_forward_chains)) == chains


def test_an_entry_without_a_length_ends_the_table():
    assert next(legacy.parse(bytes(200), legacy.FAMILIES[0]), None) is None


@pytest.mark.parametrize(("command", "ip"), [(V4, "192.0.2.1"), (V6, "2001:db8::1")])
def test_a_ban_is_told_from_a_rule_for_one_protocol_or_for_everyone(netns, command, ip):
    bans = {f"-s {ip}": True, f"-d {ip}": True, f"-s {ip} -p udp": False, f"! -s {ip}": False, "": False}
    load(netns, command, "; ".join(f"-A site {rule} -j DROP" for rule in bans))
    assert [by_address for *_, by_address in netns.call(legacy.drop_counts)] == [*bans.values()]


def test_relayed_packets_are_judged_by_both_of_their_interfaces(netns):
    for rules, dropped in {
        "-A FORWARD -j DROP": True,
        "-A FORWARD -i mw+ -o mw+ -j REJECT": True,
        "-A FORWARD -o mw01234567 -j DROP": True,
        "-A FORWARD -i mw+ -o eth0 -j DROP; -A FORWARD -i eth0 -o mw+ -j DROP": False,
        "-A FORWARD -i mw+ -o mw+ -j ACCEPT; -A FORWARD -j DROP": False,
    }.items():
        load(netns, V6, rules)
        assert netns.call(lambda: legacy.drops_ipv6_within("mw01234567")) is dropped, rules
