"""Which published ports a host opens by joining, behind real NAT and beside the last release that opened all."""

import pytest

from meshctl.lab.host import wait_for
from tests.lab.labtools import released_package
from tests.lab.sites import ORDINARY_HOMES, RESUMES_S, sites
from tests.support.safety import promise
from tests.support.sockets import answers

pytestmark = pytest.mark.long


def test_joining_opens_only_the_ports_of_the_same_lan_until_the_user_says_all_hosts(tmp_path):
    with sites(tmp_path, layout=ORDINARY_HOMES, bare=True) as site:
        server, first, second, elsewhere = site.hosts

        def is_open(host, port):
            return answers(site.switch(host), host.address, port)

        def opens(host, port):
            wait_for(f"port {port} opens on {host.name}", RESUMES_S, lambda: is_open(host, port))

        def publish(name, port):
            site.attach(server, "blue", name)
            server.json("service", "create", "blue", name, "--port", "8000", "--publish", f"{port}:8000")

        def restart(package=None):
            server.stop()
            server.start(package)
            site.lab.provide_wireguard(server)
            site.all_alive()

        with released_package(site.lab, "0.2.2587") as released:
            site.join(server)
            server.json("network", "create", "blue", "--encrypted")
            publish("db", 5432)
            site.join(first)
            site.all_alive()
            restart(released)
            publish("web", 8080)  # after the first host of the home has joined, and before the others do
            restart()
            site.join(second)
            site.join(elsewhere)  # it has the same address as the first, in another home
            site.all_alive()
            for host in (server, first, second):
                opens(host, 8080)
            opens(server, 5432)
            with promise("a host that joins opens no port that was closed at its site"):
                assert not [host.name for host in (first, second, elsewhere) if is_open(host, 5432)]
                assert not is_open(elsewhere, 8080)
            assert elsewhere.json("status")["withheld_services"] == ["blue/db", "blue/web"]
            assert "not published on host2" in server.json("service", "inspect", "db")["warnings"][0]

            server.json("service", "update", "db", "--publish", "5432:8000@*")
            restart(released)
            for host in site.hosts:
                opens(host, 5432)
