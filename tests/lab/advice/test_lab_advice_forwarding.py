"""The advice for forward chains that meshd cannot edit is followed, and containers reach the outside again.

test_lab_advice_doctor.py covers iptables-legacy for IPv4, and tests/real/neighbours/test_real_firewalls.py covers firewalld.
"""

import re
import subprocess

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.lab.advice.site import Site

pytestmark = [pytest.mark.long, pytest.mark.remedy("forward-chain")]

NOTICED_S = 90  # some checks run only every 30 seconds


@pytest.fixture(scope="module")
def site(lab2):
    return Site(lab2)


def way_out(family):
    return f"web {wires.address(wires.GATEWAY_NUMBER, family)}"


def advice(site, pattern):
    def printed():
        return re.findall(f"accepts for our bridges .*{pattern}", site.host.meshctl("status").stdout)

    wait_for(f"status says {pattern}", NOTICED_S, printed)
    return printed()[0]


def recovers(site, family):
    wait_for("traffic flows", NOTICED_S, lambda: site.flows(way_out(family)))
    wait_for("the alarm ends", NOTICED_S, lambda: "accepts" not in site.host.meshctl("status").stdout)


def test_the_printed_commands_open_ip6tables_legacy(site):
    recovers(site, 6)
    site.run("host1: ip6tables-legacy -P FORWARD DROP", check=True)
    command = advice(site, "run: (.*)")
    assert not site.flows(way_out(6))
    site.run(f"host1: {command}", check=True)
    recovers(site, 6)


def test_the_owner_of_a_locked_table_forwards_the_named_interfaces(site):
    recovers(site, 4)
    argv = site.host.argv("nft", "-i")
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as owner:
        chain = "type filter hook forward priority 0; policy drop; ct state established accept;"
        print(f"table inet site {{ flags owner; chain c {{ {chain} }}; }}", file=owner.stdin, flush=True)
        interfaces = advice(site, r"let that program forward packets from (\S+)")
        assert not site.flows(way_out(4))
        print(f'add rule inet site c iifname "{interfaces}" accept', file=owner.stdin, flush=True)
        recovers(site, 4)
