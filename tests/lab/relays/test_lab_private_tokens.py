"""A token has only private addresses. The advice of `status` and `join` is followed, and traffic flows."""

import re

import pytest

from meshctl.lab import wires
from meshctl.lab.homes import ROUTER, WAN, Home
from tests.lab.sites import sites, talk
from tests.support.advice import ends, printed, run

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.remedy("invitation")]

PRIVATE = "172.31.0.11"
NOT_ADMITTED = "never admitted: .* a private address works only within its own network; (.*)"


def into_cloud(site, server):
    """Give the only host of a home an address that no other home has, and forward all ports to it."""
    router = site.switch(server)
    wires.batch(router, [f"route add {PRIVATE} dev {wires.LAN_BRIDGE}"])
    wires.batch(site.lab.lan, [f"route add blackhole {PRIVATE}"])
    wires.batch(server.ns, [
        "addr flush dev eth0 scope global",
        f"addr add {PRIVATE}/24 dev eth0",
        f"route replace default via {ROUTER} dev eth0 onlink",
    ])  # fmt: skip
    public = site.public(server)
    wires.nft(router, f"""
        delete table ip home
        table ip cloud {{
          chain inward {{ type filter hook prerouting priority raw; ip daddr {public} ip daddr set {PRIVATE}; }}
          chain outward {{ type filter hook postrouting priority 0; oifname "{WAN}" ip saddr set {public}; }}
        }}
    """)  # fmt: skip


def test_a_cloud_server_gets_its_public_address_after_a_host_has_tried_to_join(tmp_path):
    with sites(tmp_path, 3, (Home(1, (1,)), Home(2, (2,)), Home(3, (3,))), bare=True) as site:
        server, one, two = site.hosts
        into_cloud(site, server)
        for host in site.hosts:
            site.join(host)
        old = server.json("token", "--shared")["token"]
        advice = printed(one, NOT_ADMITTED)
        says = r"run `(meshctl token .*) PUBLIC_ADDRESS` there, then run here: (.*) TOKEN"
        token, join = re.search(says, advice).groups()

        own, new = (run(server, f"{token} {site.public(server)}").strip() for _ in range(2))
        assert "joined: this host sees host1" in run(one, f"{join} {own}")

        # The second host learns of the address while the server is off, and must not lose it at a restart.
        with site.unplugged(server):
            assert "no other member was seen" in two.meshctl("join", new).stderr
            two.stop()
            two.start()
        site.all_alive()
        for again in (old, new):
            assert "host1" in two.json("join", again)["members"]
        talk(*site.containers("blue"))
        for host in site.hosts:
            ends(host)
        assert "works only on its LAN" in one.meshctl("token", "--once").stderr


def test_a_server_joins_a_cluster_that_was_created_at_home(tmp_path):
    with sites(tmp_path, 3, (Home(1, (1, 2)),), bare=True) as site:
        first, _, server = site.hosts
        for host in site.hosts:
            site.join(host)
        says = r'add "(.*)" to \[gossip\] seeds on the token\'s host, and reload meshd with `(.*?)`'
        failed = server.meshctl("join", first.json("token")["token"])
        address, reload = re.search(says, printed(server, NOT_ADMITTED)).groups()
        assert (failed.returncode, re.search(says, failed.stderr).groups()) == (1, (address, reload))

        first.configure(gossip={"seeds": [address]})
        run(first, reload)
        site.all_alive()
        talk(*site.containers("blue"))
        for host in site.hosts:
            ends(host)
