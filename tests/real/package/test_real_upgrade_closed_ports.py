"""An upgrade from a release whose published ports ignored the firewall lists the ports that it closes."""

import re

import pytest

from tests.real.rigs.booted import BootedLan, wait_for
from tests.real.rigs.bootedmesh import NETWORK, NEXT, UNIT_S, VERSION, form, install, released_deb

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

FIREWALL = """table inet site { chain input { type filter hook input priority 0; policy drop
    ct state established accept; iif lo accept; th dport { 7947, 4789, 8081 } accept; }; }"""


@pytest.fixture
def lan():
    made = BootedLan(2)
    yield made
    made.remove()


def test_the_upgrade_prints_the_ports_that_it_closes_once(lan, packages):
    def answers(port):
        return (
            client.run("curl", "--max-time", "1", f"http://{host.address}:{port}/", check=False).returncode
            == 0
        )

    host, client = lan.hosts
    form(lan, released_deb("0.2.2587"))
    host.sh(f"""
        nft '{FIREWALL}'
        systemd-run meshctl run {NETWORK} --name web -p 8080:80 -p 8081:80 -- python3 -m http.server -d /var/empty 80
    """)
    wait_for("the release to ignore the firewall", lambda: answers(8080), UNIT_S)
    said = install(host, packages[VERSION])
    (command,) = re.findall(r"warning: 8080/tcp of endpoint web is closed; to open it, run: (.*)", said)
    assert "8081" not in said
    assert answers(8081)
    assert not answers(8080)
    assert "8080" not in install(host, packages[NEXT])
    host.sh(command.strip())
    assert answers(8080)
