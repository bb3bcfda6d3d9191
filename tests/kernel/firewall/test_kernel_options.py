"""meshd's tables on a kernel that lacks an option. An nft that refuses the option's statements stands in for it."""

import os
from contextlib import closing

import pytest

from meshd.core.plan import clamp
from meshd.core.plan.firewall import render
from meshd.core.plan.kerneloptions import OPTIONS, MissingOptionError, option_probe_script
from meshd.core.plan.rulesets import Ruleset
from meshd.errors import KernelError
from meshd.features.dns.redirect import DnsRedirectRuleset
from meshd.features.policy.nftables import chains, kubeproxy
from meshd.features.services.balancing import rules
from meshd.features.services.ports.rules import Tables
from meshd.system.kernel.firewall import nftoptions, nfttool
from meshd.system.kernel.firewall.nft import NftTableManager
from meshd.system.kernel.host.sysctls import TCP_TIMEOUTS_S
from meshd.system.kernel.netlink.own_events import OwnEvents
from tests.support import nfts

RELEASES = [nfts.INSTALLED, *(pytest.param(each, marks=nfts.DOWNLOADS) for each in nfts.NEWER)]
MAIN = render(gossip_port=7947, vxlan_port=4789)
POLICY = Ruleset("policy", chains.SETS, chains.CHAINS).text("meshd")
KUBE_PROXY = Ruleset("kubeproxy", kubeproxy.SETS, kubeproxy.CHAINS).text("meshd")
SERVICES = rules.services(bytes(16)).text("meshd")
PUBLISHED = rules.published_reply_ruleset().text("meshd")


@pytest.fixture
def firewall(netns):
    with closing(NftTableManager(OwnEvents())) as made:
        yield made


@pytest.fixture
def refuse(monkeypatch, tmp_path):
    """Return a function that makes nft refuse a pattern, and returns the log of refusals."""
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(nftoptions, "MODULES", tmp_path)  # so deleting the log looks like a change of modules
    return lambda pattern: nfts.refusing(tmp_path, pattern).with_name("refused")


@pytest.mark.parametrize("release", RELEASES)
def test_this_kernel_passes_every_trial_and_keeps_no_table(netns, firewall, monkeypatch, release):
    nfts.use(monkeypatch, release)
    netns.call(nfttool.run, OwnEvents(), ["-c", "-f", "-"], option_probe_script(OPTIONS))
    assert netns.call(firewall.socket.options.all_missing) == []
    assert netns.run("nft", "list", "tables").stdout == ""


@pytest.mark.parametrize("release", RELEASES)
def test_the_timeout_policy_takes_every_tcp_timeout_of_the_host(netns, firewall, monkeypatch, release):
    nfts.use(monkeypatch, release)
    tables = Tables()
    tables.follow_host(dict.fromkeys(TCP_TIMEOUTS_S, 54321))
    netns.call(firewall.set, tables.rulesets[0].text("meshd"))
    assert netns.run("nft", "-j", "list", "ruleset").stdout.count(": 54321") == 2 * len(TCP_TIMEOUTS_S)


DISPENSABLE = {
    "timeouts": ("ct timeout", Tables().rulesets[0].text("meshd"), "NF_CONNTRACK_TIMEOUT"),
    "log in the main table": (r"\blog ", MAIN, "NFT_LOG"),
    "log in the policy": (r"\blog ", POLICY, "NFT_LOG"),
    "log on narrow paths": (r"\blog ", clamp.create_clamp_ruleset(4789).text("meshd"), "NFT_LOG"),
    "reject for services": (r"\breject\b", SERVICES, "NFT_REJECT"),
    "reject for DNS": (r"\breject\b", DnsRedirectRuleset().text("meshd"), "NFT_REJECT"),
    "reject for pods": (r"\breject\b", KUBE_PROXY, "NFT_REJECT"),
}


@pytest.mark.parametrize(("pattern", "text", "option"), DISPENSABLE.values(), ids=DISPENSABLE)
def test_a_table_is_loaded_without_a_dispensable_statement(netns, firewall, refuse, pattern, text, option):
    refuse(pattern)
    netns.call(firewall.set, text)
    assert [each.name for each in firewall.socket.options.missing] == [option]
    netns.run("nft", "add", "table", "inet", "other")
    assert netns.call(firewall.current, text) == (text, {})
    with closing(NftTableManager(OwnEvents())) as restarted:
        assert not netns.call(restarted.set, text)


def test_a_table_regains_its_statements_when_the_module_is_loaded(netns, firewall, refuse):
    log = refuse(r"\blog ")
    netns.call(firewall.set, MAIN)
    assert not netns.call(firewall.set, MAIN)
    log.unlink()
    assert netns.call(firewall.set, MAIN)
    assert " log " in netns.run("nft", "list", "ruleset").stdout


INDISPENSABLE = {
    "NF_CONNTRACK_LABELS": ("ct label", MAIN),
    "NFT_FIB_INET": ("fib ", MAIN),
    "NF_CONNTRACK_ZONES": ("zone set", POLICY),
    "NFT_HASH": ("jhash", SERVICES),
    "NFT_DUP_IPV6": ("dup to ip6", PUBLISHED),
}


@pytest.mark.parametrize("option", INDISPENSABLE)
def test_a_refused_table_names_the_option_and_is_not_tried_again(netns, firewall, refuse, option):
    pattern, text = INDISPENSABLE[option]
    log, refusals = refuse(pattern), []
    for _ in range(3):
        with pytest.raises(
            MissingOptionError, match=rf"^this kernel lacks CONFIG_{option}( \(module \w+\))?, "
        ):
            netns.call(firewall.set, text)
        refusals.append(log.read_text())
    assert refusals[1] == refusals[2]


def test_another_refusal_is_not_blamed_on_an_option(netns, firewall, refuse):
    refuse("chain m_containers")
    with pytest.raises(KernelError, match="No such file"):
        netns.call(firewall.set, MAIN)
    assert firewall.socket.options.missing == []
