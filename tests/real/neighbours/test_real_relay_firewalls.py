"""A relay with Debian 13's firewalld or ufw: the hosts connect, if need be after the command that `status` prints.

The firewall runs on a booted system that shares the relay's network namespace."""

import shutil
from pathlib import Path

import pytest

from meshctl.lab.files import ROOT as LABS
from meshctl.lab.homes import Home
from tests.lab.sites import answers, carries, sites, talk
from tests.real.rigs.booted import BootedHost, base
from tests.support import manual
from tests.support.advice import ends, printed

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.remedy("relay-blocked")]

OPEN_PORTS = manual.lines(manual.page("docs/operation/firewalls.md"), ".*7947")


@pytest.fixture
def relay(tmp_path):
    """A server and two homes that have not joined yet, and the system that runs the server's firewall."""
    root = base("firewalld", "ufw", release="trixie")
    with sites(tmp_path, 3, (Home(1, (2,)), Home(2, (3,), random_ports=True)), bare=True) as site:
        shown, script = LABS / f"nft-{site.lab.id}", tmp_path / "nft"
        site.stack.callback(shutil.rmtree, shown, ignore_errors=True)
        system = BootedHost(site.lab.id, 1, [root], tmp_path)
        site.stack.callback(system.remove)
        (system.root / "etc/systemd/system/multi-user.target.wants/firewalld.service").unlink()
        system.boot()
        # The daemon needs Debian 13's nft to read these firewalls' rules.
        (libraries,) = (shown / each.relative_to(root) for each in root.glob("usr/lib/*-linux-gnu*"))
        script.write_text(
            f'#!/bin/sh\nexec {shown}/usr/bin/ld.so --library-path {libraries} {shown}/usr/sbin/nft "$@"\n'
        )
        script.chmod(0o755)
        site.lab.mounts |= {root: shown, script: Path("/usr/sbin/nft")}
        yield site, system


def start(site, system, program, *before):
    """Open the ports as docs/operation/firewalls.md says, join the hosts, and return a container in each home."""
    opening = [line for line in OPEN_PORTS if line.startswith(program) and " out " not in line]
    system.sh("\n".join([*before, *opening, *["firewall-cmd --reload"] * (program == "firewall-cmd")]))
    for host in site.hosts:
        site.join(host)
    return site.containers("blue", *site.hosts[1:])


def follow_advice(site, system, pair, firewall):
    command = printed(
        site.hosts[0], f"{firewall} drops the packets that host1 relays; to allow them, run: (.*)"
    )
    system.sh(command)
    talk(*pair)
    assert carries(*pair)
    for host in site.hosts:
        ends(host, "relay|no path")


def test_firewalld_relays_after_the_printed_command(relay):
    site, system = relay
    pair = start(site, system, "firewall-cmd", "systemctl start firewalld")
    assert not answers(*pair)
    follow_advice(site, system, pair, "firewalld")
    system.sh("firewall-cmd --reload")
    assert carries(*pair)


def test_ufw_relays_by_default_and_is_named_if_a_rule_denies_it(relay):
    site, system = relay
    pair = start(site, system, "ufw", "ufw --force enable")
    talk(*pair)
    assert not any("relays" in line for line in site.hosts[0].status()["health"])
    system.sh("ufw route deny in on mw+")
    follow_advice(site, system, pair, "ufw")
