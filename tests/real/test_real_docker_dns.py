"""The advice for Docker 28 and later, which send a container's DNS queries from the host.

Debian 12 has Docker 20.10. It does the same if its resolver is on the loopback interface, so it stands in here.
"""

import re

import pytest
from realdocker import Engine

from meshctl.lab.host import SETTLE_S, wait_for
from tests.lab.dnssite import FIRST, use_resolv_conf

pytestmark = [pytest.mark.long, pytest.mark.remedy("docker-dns")]


@pytest.fixture(scope="module")
def engine(lab, tmp_path_factory):
    """An engine on host1, and the endpoint db on host2."""
    one, two = lab.hosts
    made = Engine(one, tmp_path_factory.mktemp("docker") / one.name)
    try:
        made.up()
        resolvers = made.dir / "resolv.conf"
        resolvers.write_text("nameserver 127.0.0.1\n")
        assert not made.inside(
            "mount", "--bind", str(resolvers), "/etc/resolv.conf"
        )  # in its mount namespace
        use_resolv_conf(one, f"nameserver 127.0.0.1\nnameserver {FIRST}\n", until=FIRST)
        two.json("network", "create", "blue")
        two.json("attach", "blue", "--netns", f"/run/netns/{lab.container('db')}", "--name", "db")
        one.wait_network("blue")
        made.join("blue")
        with made.claims_version(28):
            yield made
    finally:
        made.down()


@pytest.mark.parametrize("way", ["flag", "daemon.json"])
def test_a_container_finds_names_on_other_hosts_with_the_printed_resolver(engine, way):
    def advice():
        pattern = (
            "add (.*) to /etc/docker/daemon.json and restart Docker, or recreate the containers with (.*)"
        )
        return re.findall(pattern, engine.host.meshctl("status").stdout)

    engine.run("web", "blue", "--restart=always", "--stop-timeout=0")
    try:
        wait_for("the alarm", SETTLE_S, advice)
        ((setting, flag),) = advice()
        assert FIRST in flag
        assert not engine.pings("web", "db", count=1)
        if way == "flag":
            engine.well("rm", "-f", "web")
            engine.run("web", "blue", *flag.split())
        else:
            config = engine.dir / "daemon.json"
            config.write_text(f"{{{setting}}}")
            engine.stop()
            engine.start("--config-file", str(config))
        wait_for("the name is found", SETTLE_S, lambda: engine.pings("web", "db", count=1))
        assert not advice()
    finally:
        engine.docker("rm", "-f", "web")
