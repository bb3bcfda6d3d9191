"""Servers with jumbo frames, in a cluster that also has a home with the usual MTU."""

import itertools

import pytest

from meshctl.lab import wires
from meshctl.lab.homes import Home
from meshctl.lab.host import wait_for
from tests.lab.sites import RESUMES_S, carries, member, reaches, sites, talk
from tests.support.sockets import ask

pytestmark = pytest.mark.long

JUMBO = 9000


def test_home_does_not_limit_a_plain_overlay_which_can_be_encrypted_later(tmp_path):
    with sites(tmp_path, 4, (Home(1, (3, 4)),), bare=True) as site:
        first, second, home, neighbour = site.hosts
        for server in (first, second):
            wires.ip("-n", server.ns, "link", "set", "eth0", "mtu", str(JUMBO))
            wires.ip("-n", site.lab.lan, "link", "set", f"p{server.number}", "mtu", str(JUMBO))
        for host in site.hosts:
            site.join(host)
        site.all_alive()
        for pair in itertools.product((first, second), (home, neighbour)):
            reaches(*pair, "nat")

        assert first.json("network", "create", "storage", "--no-encrypted")["mtu"] == 8950
        assert home.json("network", "create", "usual", "--no-encrypted")["mtu"] == 1450
        assert home.json("network", "create", "jumbo", "--no-encrypted", "--mtu", "8950")["mtu"] == 8950
        refused = home.meshctl("network", "create", "huge", "--no-encrypted", "--mtu", "8951")
        assert refused.returncode != 0
        assert "the maximum is 8950; omit --mtu to use 1450" in refused.stderr

        web, db = site.attach(first, "storage", "web"), site.attach(second, "storage", "db")
        talk(web, db)
        assert ask(web.ns, db.v4, 8000, "udp", size=8900) == ("db", web.v4)
        wait_for("the home's path is measured", RESUMES_S, lambda: member(home, neighbour)["path_mtu"])
        assert [host.status()["health"] for host in site.hosts] == [[]] * 4

        first.json("network", "update", "storage", "--encrypted")
        laptop = site.attach(home, "storage", "laptop")
        talk(web, db, laptop)
        for source, target in itertools.permutations((web, db, laptop), 2):
            assert carries(source, target)
            assert ask(source.ns, target.v4, 8000, "udp", size=8900) == (target.name, source.v4)
