"""What acceleration's proof says about the rules of real programs, and whether real packets agree.

ufw, firewalld and fail2ban run on a booted Debian that shares the first host's network namespace. Docker runs
in a lab, from which its rules are copied. Tailscale's rules are those of its stand-in.
"""

import contextlib
import secrets

import pytest

from meshctl.lab.cluster import Lab
from meshd.features.acceleration import proof
from meshd.system.kernel.namespace import Namespace
from tests.kernel.acceleration.firewalled import BRIDGE, SCOPE, Firewalled
from tests.kernel.acceleration.overlay import NIC, Overlay
from tests.kernel.conftest import Netns
from tests.kernel.iproute2 import ip_batch
from tests.real.rigs.booted import BootedHost, base, wait_for
from tests.real.rigs.realdocker import Engine
from tests.support import manual, tailscale

pytestmark = pytest.mark.timeout(900)

OPEN_PORTS = manual.lines(manual.page("docs/operation/firewalls.md"), ".*7947")
JAIL = """
[DEFAULT]
backend = systemd
banaction = {action}
[sshd]
enabled = true
"""


@pytest.fixture
def rig():
    with contextlib.ExitStack() as stack:
        overlay = Overlay(stack, lambda: stack.enter_context(contextlib.closing(Netns())), "offloads")
        yield Firewalled(stack, overlay)


@pytest.fixture
def system(rig, tmp_path):
    """A booted Debian on the first host, with its firewalls switched off."""
    root = base("firewalld", "ufw", "fail2ban", "python3-systemd")
    booted = BootedHost(secrets.token_hex(3), 1, [root], tmp_path)
    try:
        booted.ns = rig.netns.name
        for unit in ("firewalld", "fail2ban"):
            (booted.root / f"etc/systemd/system/multi-user.target.wants/{unit}.service").unlink()
        booted.boot()
        yield booted
    finally:
        booted.remove()


def documented(program):
    """Return the manual's commands that open meshd's ports for incoming packets."""
    return "\n".join(line for line in OPEN_PORTS if line.startswith(program) and " out " not in line)


def verified_modes(rig):
    """Add meshd's accept rules, and return the proved modes with and without br_netfilter.

    In each, packets must fare as without acceleration. Where the tunnel is proved too, all must arrive.
    """
    with contextlib.closing(rig.netns.call(Namespace)) as kernel:
        for hook in ("forward", "input", "output"):
            rig.netns.call(lambda hook=hook: kernel.openings.ensure(hook, wanted=True))
    modes = []
    for br_netfilter in (True, False):
        rig.set_br_netfilter(br_netfilter)
        print(rig.netns.call(proof.find_objections, SCOPE))
        modes.append(mode := rig.proved_mode(proof))
        if mode != "off":
            assert rig.difference(mode) is None
            assert rig.difference(mode, samples_tcp=True) is None
        if mode == "on":
            assert rig.run(mode, pause_s=0.02).received.keys() == rig.unfiltered.received.keys()
    return tuple(modes)


def copy_iptables(rig, host):
    """Give the first host a lab host's iptables rules, without those of the lab's daemon."""
    assert not rig.replace_tables()
    for command in ("iptables-nft", "ip6tables-nft"):
        saved = host.run(f"{command}-save").stdout.splitlines(keepends=True)
        rig.netns.run(f"{command}-restore", input="".join(line for line in saved if "meshd" not in line))


@pytest.mark.parametrize("version", [26, 28])
def test_docker_leaves_acceleration_on_until_a_user_rule_may_match(rig, tmp_path, version):
    lab = Lab.up(1, tmp_path / "lab")
    with contextlib.ExitStack() as stack:
        stack.callback(lab.down)
        (host,) = lab.hosts
        engine = Engine(host, tmp_path / "docker", version)
        stack.callback(engine.down)
        engine.up(*(("--experimental", "--ip6tables") if version < 27 else ()))
        copy_iptables(rig, host)
        assert ":FORWARD DROP" in rig.netns.run("iptables-nft-save").stdout
        assert verified_modes(rig) == ("on", "on")

        engine.well("network", "create", "--ipv6", "--subnet=172.30.0.0/24", "--subnet=fd30::/64", "own")
        engine.well("network", "create", "--internal", "inner")
        engine.run("web", "own", "-p", "8080:80", "-p", "8080:80/udp", "-p", "127.0.0.1:7777:80")
        copy_iptables(rig, host)
    assert "--dport 8080 -j DNAT" in rig.netns.run("iptables-nft-save").stdout
    assert verified_modes(rig) == ("on", "on")

    rig.netns.run("iptables-nft", "-I", "DOCKER-USER", "-i", NIC, "!", "-s", "192.0.2.0/24", "-j", "DROP")
    assert verified_modes(rig) == ("on", "on")
    rig.netns.run("iptables-nft", "-I", "DOCKER-USER", "-p", "udp", "-d", "10.77.0.13", "-j", "DROP")
    assert verified_modes(rig) == ("off", "on")
    rig.set_br_netfilter(True)
    assert "chain ip filter DOCKER-USER" in rig.netns.call(proof.find_objections, SCOPE).bridges[BRIDGE]
    assert rig.difference("on")


def test_ufw(rig, system):
    system.sh("ufw --force enable")
    assert verified_modes(rig)[1] == "redirecting"
    for peer in ("192.0.2.2", "192.0.2.5"):
        assert verified_modes(rig)[1] == "redirecting"
        system.sh(f"ufw allow from {peer} to any port 4789 proto udp")
    assert verified_modes(rig) == ("on", "on")
    system.sh(f"ufw --force reset; {documented('ufw')}; ufw limit 22/tcp; ufw --force enable")
    assert verified_modes(rig) == ("on", "on")
    system.sh("ufw logging off")
    assert verified_modes(rig) == ("on", "on")
    system.sh("ufw route deny to 10.77.0.13")
    assert verified_modes(rig) == ("off", "on")


def test_firewalld(rig, system):
    system.sh("systemctl start firewalld; firewall-cmd --state")
    assert verified_modes(rig) == ("off", "redirecting")
    system.sh(documented("firewall-cmd"))
    system.sh("firewall-cmd --permanent --zone=trusted --add-interface=mo+; firewall-cmd --reload")
    assert verified_modes(rig) == ("off", "on")  # it drops invalid packets in every zone


@pytest.mark.parametrize("action", ["iptables-multiport", "iptables-allports", "nftables-multiport"])
def test_fail2ban_leaves_acceleration_on(rig, system, action):
    system.write("/etc/fail2ban/jail.local", JAIL.format(action=action))
    system.sh("systemctl start fail2ban")
    ban = ("fail2ban-client", "set", "sshd", "banip", "192.0.2.2", "203.0.113.9")
    wait_for("fail2ban's jail", lambda: system.run(*ban, check=False).returncode == 0, 60)
    wait_for("the ban", lambda: "203.0.113.9" in rig.netns.run("nft", "list ruleset").stdout, 60)
    assert verified_modes(rig) == ("on", "on")


def test_tailscale(rig):
    """Its rules act on marks, which the proof does not know. With br_netfilter they see bridged packets."""
    ip_batch(rig.netns, f"link add {tailscale.DEVICE} up type veth peer name tailnet")
    for script in tailscale.setup_scripts(1):
        rig.netns.run("sh", "-ec", script)
    assert verified_modes(rig) == ("off", "redirecting")
