"""The host's sysctls apply to meshd's traffic, or doctor says that they do not."""

import re
from contextlib import closing

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshd.system.kernel.host.sysctls import TCP_TIMEOUTS_S
from tests.support.sockets import Server, connect, exchange

NOTICED_S = 75.0
TCP = "netfilter/nf_conntrack_tcp_timeout_"


def test_doctor_names_the_changed_settings_that_do_not_apply(lab1, new_network, attach):
    (host,), network = lab1.hosts, new_network()

    def named():
        found = (each for each in host.get("doctor") if each["check"] == "sysctl")
        return {each["detail"].split()[0].rpartition(".")[2]: each["state"] for each in found}

    wires.set_sysctls(host.ns, {"ipv4/conf/all/rp_filter": "0", "ipv4/conf/default/rp_filter": "0"})
    attach(host, network, "--publish", "8081:8000")
    assert named() == {}
    settings = {
        f"{TCP}close_wait": "5",
        "netfilter/nf_conntrack_udp_timeout_stream": "900",
        "ipv4/ip_default_ttl": "100",
        "ipv4/conf/all/rp_filter": "1",
    }
    wires.set_sysctls(host.ns, settings)
    assert named() == {
        "nf_conntrack_tcp_timeout_close_wait": "warn",
        "ip_default_ttl": "ok",
        "rp_filter": "ok",
    }
    host.json("policy", "isolate", network)
    assert named()["nf_conntrack_udp_timeout_stream"] == "warn"


@pytest.mark.long
@pytest.mark.guest
def test_published_ports_follow_later_changes_of_the_tcp_timeouts(lab1, new_network, attach):
    (host,) = lab1.hosts
    web = attach(host, new_network("--ipv6"), "--publish", "8080:8000")

    def timeout_s(version):
        with connect(lab1.lan, wires.address(1, version), 8080) as connection:
            exchange(connection)
            tracked = host.run("cat", "/proc/net/nf_conntrack").stdout
            return int(
                re.search(rf"(\d+) ESTABLISHED \S+ \S+ sport={connection.getsockname()[1]} ", tracked)[1]
            )

    def applies(seconds):
        wait_for(
            f"{seconds} s", NOTICED_S, lambda: all(seconds - 500 < timeout_s(v) <= seconds for v in (4, 6))
        )

    with closing(Server(web.ns, "web")), connect(lab1.lan, host.address, 8080) as older:
        wires.set_sysctls(host.ns, {TCP + state: "900000" for state in TCP_TIMEOUTS_S})
        applies(900_000)
        assert "close_wait : 21600" not in host.run("nft", "list table inet meshd_timeouts").stdout
        wires.set_sysctls(host.ns, {f"{TCP}established": "2000"})
        applies(2000)
        wires.set_sysctls(host.ns, {TCP + state: str(each) for state, each in TCP_TIMEOUTS_S.items()})
        applies(TCP_TIMEOUTS_S["established"])
        assert exchange(older)[0] == "web"
    assert "repaired" not in str(host.events())
