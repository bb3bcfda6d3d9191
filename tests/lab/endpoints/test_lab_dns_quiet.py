"""A quiet host without endpoints lets the DNS redirect expire. Its first container must not notice."""

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab import dnssite
from tests.lab.dnssite import FIRST, ask


@pytest.mark.long
@pytest.mark.timeout(240)
def test_the_first_query_after_the_first_attach_is_answered(tmp_path):
    lab = Lab.up(1, tmp_path / "lab")
    try:
        (host,) = lab.hosts

        def has_expired():
            return "elements" not in host.run("nft", "list", "set", "inet", "meshd_names", "m_alive").stdout

        with dnssite.site_on(lab):
            dnssite.use_resolv_conf(host, f"nameserver {FIRST}\n", until=FIRST)
            host.json("network", "create", "blue")
            ns = lab.container("web")
            wait_for("the redirect expires", 180, has_expired)
            made = host.json("attach", "blue", "--netns", ns, "--name", "web")
            assert ask(ns, "web") == [made["ips"][0].partition("/")[0]]
    finally:
        lab.down()
