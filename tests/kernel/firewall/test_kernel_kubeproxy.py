"""Finding a Service's backends in rules of the forms that kube-proxy writes. tests/real has its own rules."""

import shutil
from ipaddress import ip_address

import pytest

from meshd.core.state.kubeservices import IPVS_DEVICE, ServicePortBackend
from meshd.errors import KernelError
from meshd.features.diagnose.doctor import kubernetes
from meshd.system.kernel.firewall import kubeproxy

TCP, UDP, SCTP = 6, 17, 132
# The addresses end in 1 for the Service, 2 for one without backends, 3 for the node, 4 for the client, and
# 5 and 6 for the backends.
PREFIXES = {"ip": "10.9.0.", "ip6": "fd09::"}

IPTABLES = """*nat
:KUBE-SERVICES -
:KUBE-NODEPORTS -
:KUBE-MARK-MASQ -
:KUBE-EXT-A -
:KUBE-SVC-A -
:KUBE-SEP-A -
:KUBE-SEP-B -
-A PREROUTING -j KUBE-SERVICES
-A KUBE-SERVICES -d {p}1 -p tcp -m comment --comment "shop/web:http cluster IP" --dport 80 -j KUBE-SVC-A
-A KUBE-SERVICES -m addrtype --dst-type LOCAL -j KUBE-NODEPORTS
-A KUBE-NODEPORTS -p tcp -m comment --comment "shop/web:http" --dport 30080 -j KUBE-EXT-A
-A KUBE-MARK-MASQ -j MARK --or-mark 0x4000
-A KUBE-EXT-A -j KUBE-MARK-MASQ
-A KUBE-EXT-A -j KUBE-SVC-A
-A KUBE-SVC-A ! -s {p}0/28 -j KUBE-MARK-MASQ
-A KUBE-SVC-A -m statistic --mode random --probability 0.5 -j KUBE-SEP-A
-A KUBE-SVC-A -j KUBE-SEP-B
-A KUBE-SEP-A -s {p}5 -j KUBE-MARK-MASQ
-A KUBE-SEP-A -p tcp -m tcp -j DNAT --to-destination {five}:8080
-A KUBE-SEP-B -p tcp -m tcp -j DNAT --to-destination {six}:8081
COMMIT
*filter
:KUBE-SERVICES -
-A KUBE-SERVICES -d {p}2 -p udp -m comment --comment "shop/none has no endpoints" --dport 53 -j REJECT
COMMIT
"""

NFTABLES = """table {ip} kube-proxy {{
    chain one {{ meta l4proto tcp dnat to {five}:8080; }}
    chain two {{ meta l4proto tcp dnat to {six}:8081; }}
    chain refuse {{ reject; }}
    chain service-AAAAAAAA-shop/web/tcp/http {{
        {ip} saddr != {p}0/28 mark set mark | 0x4000
        {choice}
    }}
    chain external-AAAAAAAA-shop/web/tcp/http {{
        mark set mark | 0x4000
        goto service-AAAAAAAA-shop/web/tcp/http
    }}
    chain nat-prerouting {{
        type nat hook prerouting priority -100
        {ip} daddr . meta l4proto . th dport vmap {{ {p}1 . tcp . 80 : goto service-AAAAAAAA-shop/web/tcp/http }}
        fib daddr type local tcp dport vmap {{ 30080 : goto external-AAAAAAAA-shop/web/tcp/http }}
    }}
    chain service-endpoints-check {{
        {ip} daddr . meta l4proto . th dport vmap {{ {p}2 . udp . 53 comment "shop/none" : goto refuse }}
    }}
    chain cluster-ips-check {{ {ip} daddr {{ {p}1-{p}2, {p}20-{p}29 }} drop; }}
}}"""
CHOICES = {
    "chains": "numgen random mod 2 vmap {{ 0 : goto one, 1 : goto two }}",
    "map": "meta l4proto tcp dnat {ip} to numgen random mod 2 map {{ 0 : {p}5 . 8080, 1 : {p}6 . 8081 }}",
}


def forwards(netns, prefix, last, protocol=0, port=0):
    ends = (ip_address(f"{prefix}{each}").packed for each in (4, last))
    return netns.call(kubeproxy.read_service_forwarding, *ends, protocol, port).forwards


@pytest.mark.guest
@pytest.mark.parametrize("ip", PREFIXES)
@pytest.mark.parametrize("form", ["nft", "legacy", *CHOICES])
def test_every_backend_is_found(netns, ip, form):
    p = PREFIXES[ip]
    five, six = (f"[{p}{last}]" if ip == "ip6" else f"{p}{last}" for last in (5, 6))
    words = {"ip": ip, "p": p, "five": five, "six": six}
    netns.run("ip", "address", "add", f"{p}3", "dev", "lo")
    if form in CHOICES:
        netns.run("nft", "-f", "-", input=NFTABLES.format(**words, choice=CHOICES[form].format(**words)))
        assert forwards(netns, p, 25, TCP, 80) == [ServicePortBackend("", TCP, 80, "")]
    else:
        if shutil.which(restore := f"{ip}tables-{form}-restore") is None:
            pytest.skip(f"needs {restore}")
        done = netns.run(restore, "--wait", input=IPTABLES.format(**words), check=False)
        if "unable to initialize" in done.stderr:
            pytest.skip(f"needs a kernel with the tables of {restore}")
        assert done.returncode == 0, done.stderr

    def web(port, *, masqueraded):
        return [
            ServicePortBackend("shop/web", TCP, port, f"{p}{5 + n}", 8080 + n, masqueraded) for n in (0, 1)
        ]

    for asked in ((TCP, 80), (), (TCP, 8080), (UDP, 80), (SCTP, 80)):
        assert forwards(netns, p, 1, *asked) == web(80, masqueraded=False)
    assert forwards(netns, p, 3, TCP, 30080) == web(30080, masqueraded=True)
    assert (
        forwards(netns, p, 2)
        == forwards(netns, p, 2, UDP, 53)
        == [ServicePortBackend("shop/none", UDP, 53, "")]
    )
    for other in ((3, TCP, 22), (3,), (9, TCP, 30080), (9,), (30,)):
        assert forwards(netns, p, *other) == []


def test_a_translation_to_unknown_addresses_is_an_error(netns):
    rule = "type nat hook prerouting priority -100; ip daddr 10.9.0.1 dnat to 10.9.0.5-10.9.0.6;"
    netns.run("nft", f"table ip proxy {{ chain pre {{ {rule} }}; }}")
    assert forwards(netns, "10.9.0.", 2) == []
    with pytest.raises(KernelError, match="unknown form"):
        forwards(netns, "10.9.0.", 1)


def test_the_ipvs_mode_is_reported_until_its_device_is_gone(netns):
    netns.run("ip", "link", "add", IPVS_DEVICE, "type", "bridge")
    netns.run("ip", "address", "add", "10.9.0.1/32", "dev", IPVS_DEVICE)
    with pytest.raises(KernelError, match="ipvs mode is not supported"):
        forwards(netns, "10.9.0.", 1, TCP, 80)
    assert forwards(netns, "10.9.0.", 9, TCP, 80) == []
    assert "not supported with NetworkPolicy" in netns.call(next, kubernetes._check_kube_proxy_mode()).detail
    netns.run("ip", "link", "del", IPVS_DEVICE)
    assert netns.call(list, kubernetes._check_kube_proxy_mode()) == []
