"""A home joins a cloud's machines through `token --address`, and the cloud keeps working."""

import pytest

from meshctl.lab.homes import Home
from meshctl.lab.host import wait_for
from tests.lab import clouds
from tests.lab.sites import RESUMES_S, carries, reaches, sites, talk
from tests.support.advice import ends
from tests.support.sockets import ask

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.mark.parametrize("family", [pytest.param(4, marks=pytest.mark.guest), 6])
def test_a_home_and_a_later_cloud_machine_join_with_one_token(tmp_path, family):
    with sites(tmp_path, 3, (Home(1, (1, 2)), Home(2, (3,))), bare=True) as site:
        server, private, home = site.hosts
        if family == 6:
            clouds.use_ipv6(site)
        public = clouds.make_cloud(site, server, family)
        site.join(server)
        server.json("network", "create", "plain", "--ipv6", "--no-encrypted")
        blue = site.containers("blue", server)
        token = server.json("token", "--expires", "1h", "--address", public)["token"]
        for host in (home, private):
            host.json("join", token, "--name", host.name)
            host.start()
            site.lab.provide_wireguard(host)
            host.json("join", token)  # waits for the cluster, now that the daemon runs
            blue.append(site.attach(host, "blue", f"c{host.number}"))
        reaches(server, private, "lan")
        reaches(home, private, "relay", server)
        plain = site.attach(server, "plain", "app"), site.attach(private, "plain", "web")
        talk(*plain)
        talk(*blue)
        for other in (blue[0], blue[2]):
            assert carries(other, blue[1])
        assert server.meshctl("run", "plain", "--", "true").stderr == ""

        server.json("service", "create", "plain", "web", "--port", "8000", "--publish", "8080:8000")
        wait_for("the published port", RESUMES_S, lambda: ask(site.switch(home), public, 8080)[0] == "web")
        wait_for("the service at home", RESUMES_S, lambda: home.status()["services"])
        for host in site.hosts:
            ends(host)
        wait_for("all is well", RESUMES_S, lambda: home.meshctl("status").stdout.startswith("all is well"))

        server.configure(gossip={"advertise": public}, wireguard={"relay": False})
        advertise, relay = server.get("reload")["warnings"]
        assert "network plain between this host and host2" in advertise
        assert "network blue between host2, host3" in relay
        assert server.meshctl("reload").stderr == f"warning: {advertise}\nwarning: {relay}\n"
