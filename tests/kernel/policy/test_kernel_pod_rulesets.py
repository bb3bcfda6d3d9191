"""The kernel takes the tables for pod networks, and nft can load its own listing of them."""

import subprocess

import pytest

from meshd.core.plan import firewall
from meshd.core.plan.rulesets import Ruleset
from meshd.features.policy.nftables import chains, kubeproxy
from meshd.runtimes.kubernetes.protocol import (
    ANYWHERE,
    IpBlock,
    LocalPod,
    PeerPod,
    Policy,
    Port,
    Rule,
    Update,
)
from meshd.runtimes.kubernetes.rules import NodePolicyState, RemotePeer
from meshd.runtimes.kubernetes.tables import PodInterface, PodPolicyNftTables


@pytest.mark.guest
@pytest.mark.namespaces
def test_the_tables_load_with_their_elements_and_again_from_their_listing():
    ips, tables, rules = (
        (bytes([10, 0, 0, 2]), b"\xfd" + bytes(14) + b"\2"),
        PodPolicyNftTables(),
        NodePolicyState(),
    )
    ports = Port("SCTP", 200, 1100), Port("UDP")
    allowed = Rule(("a",), ANYWHERE, ports), Rule(("a",), (IpBlock("192.0.2.0/24", ("192.0.2.7/32",)),))
    rules.apply(Update(True, {"x": Policy(allowed, allowed[:1])}, {"p": LocalPod("1", policies=("x",))}))
    tables.enforce_on_interfaces({"mh1": PodInterface("p", "1", bytes(16), bytes(6), ips)}, rules)
    tables.permissions.update_remote_peers(RemotePeer(ip, PeerPod("1", ("a",))) for ip in ips)
    script = firewall.script_with_elements(tables.text("pods"), tables.wanted(), "pods", tables.sets)
    script += Ruleset("policy", chains.SETS, chains.CHAINS).text("own")
    script += Ruleset("proxy", kubeproxy.SETS, kubeproxy.CHAINS).text("proxied")
    twice = 'nft -f - && saved=$(nft list ruleset) && nft flush ruleset && echo "$saved" | nft -f - && nft list ruleset'
    done = subprocess.run(
        ["unshare", "--net", "sh", "-c", twice], input=script, text=True, capture_output=True
    )
    assert not done.stderr
    assert "192.0.2.8-192.0.2.255 : " in done.stdout
