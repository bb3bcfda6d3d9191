"""A host whose kernel lacks an option.

For options that are no modules, an nft that refuses their statements stands in for such a kernel. Modules are
really blocked, which needs a new guest:

    MESHD_REAL=1 MESHD_BLOCK_MODULES=1 python -m tests.platforms 6.1 pytest -k modules THIS_FILE
"""

import os
import subprocess
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.support import nfts
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, Server, ask, socket_in

NOTICED_S = 150.0
BLOCK_LIST = Path("/etc/modprobe.d/meshd-test.conf")
MODULES = (
    "nft_limit", "nft_hash", "nft_dup_ipv4", "nft_dup_ipv6", "nft_log", "nfnetlink_log", "nft_reject_inet",
    "nft_objref", "sch_ingress", "cls_bpf", "act_mirred", "udp_diag",
)  # fmt: skip


@contextmanager
def refusing(host, pattern):
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        host.stop()
        host.run("nft", "flush", "ruleset")
        host.lab.mounts[nfts.refusing(Path(folder), pattern)] = Path("/usr/sbin/nft")
        try:
            host.start()
            yield
        finally:
            host.stop()
            host.lab.mounts.clear()
            host.start()


def reaches(client, ip, port=8000, **options):
    return ask(client.ns, ip, port, **options)[0] == "web"


def absent(host):
    return {
        each["check"].removeprefix("kernel: ") for each in host.json("doctor") if each["state"] == "absent"
    }


def says_once(host, option):
    wait_for(f"status names {option}", NOTICED_S, lambda: option in str(host.status()["health"]))
    said = host.meshctl("status").stdout
    print(said)
    assert said.count(option) == 1
    assert "keeps trying" not in said


def is_well(host):
    host.wait_in_sync()
    wait_for("all is well", NOTICED_S, lambda: not host.status()["health"])
    assert "all is well" in host.meshctl("status").stdout


def test_without_timeout_policies_all_is_well(lab1, new_network, attach):
    (host,) = lab1.hosts
    with refusing(host, "ct timeout"):
        web = attach(host, new_network(), "--publish", "8080:8000")
        with closing(Server(web.ns, "web")):
            assert ask(lab1.lan, host.address, 8080)[0] == "web"
        is_well(host)
        assert "CONFIG_NF_CONNTRACK_TIMEOUT" in absent(host)


@pytest.mark.long
def test_without_log_statements_the_policy_is_enforced(lab1, new_network, attach):
    (host,), network = lab1.hosts, new_network()
    with refusing(host, r"\blog "):
        web, client = attach(host, network), attach(host, network)
        with closing(Server(web.ns, "web")), closing(Server(client.ns, "web")):
            assert reaches(client, web.v4)
            host.json("policy", "isolate", network, "--select", web.name, "--ingress")
            with promise("an isolated endpoint gets only what a rule allows"):
                assert not reaches(client, web.v4, seconds=SILENCE_S)
            assert reaches(web, client.v4)
        is_well(host)


@pytest.mark.long
@pytest.mark.parametrize(("pattern", "option"), [("dup to", "NFT_DUP_IPV4"), ("fwd to", "NFT_FWD_NETDEV")])
def test_ports_stay_closed_if_the_kernel_cannot_let_the_firewall_judge(operator, pattern, option):
    (host,) = operator.hosts(1)
    with refusing(host, pattern):
        host.run(
            "nft",
            "table inet site { chain input { type filter hook input priority 0; tcp dport 22 drop; }; }",
        )
        operator.attach(host, "web", "--publish", "8080:8000")
        host.meshctl("service", "create", "blue", "web", "--port", "8000", "--publish", "8081:8000")
        wait_for(f"status names {option}", NOTICED_S, lambda: option in str(host.status()["health"]))
        for port in (8080, 8081):
            assert ask(host.ns, host.address, port)[0] == "web"
            with promise("the host's firewall closes published ports"):
                assert ask(host.lab.lan, host.address, port) == "ConnectionRefusedError"


@pytest.mark.parametrize("pattern", ["jhash", pytest.param("zone set", marks=pytest.mark.long)])
def test_a_policy_that_the_kernel_cannot_load_cuts_its_endpoints_off(lab1, new_network, attach, pattern):
    (host,), network = lab1.hosts, new_network()
    with refusing(host, pattern):
        web, client, other = (attach(host, network) for _ in range(3))
        with closing(Server(web.ns, "web")), closing(Server(other.ns, "web")):
            assert reaches(client, web.v4)
            isolated = host.meshctl(
                "policy", "isolate", network, "--select", web.name, "--ingress", "--egress"
            )
            assert (isolated.returncode, "not in force" in isolated.stderr) == (1, True)
            with promise("an isolated endpoint gets only what a rule allows"):
                assert not reaches(client, web.v4, seconds=SILENCE_S)
                assert not reaches(web, other.v4, seconds=SILENCE_S)
            assert reaches(client, other.v4)
        said = host.meshctl("status").stdout
        assert "this kernel lacks CONFIG_" in said
        assert "keeps trying" not in said


@pytest.mark.long
def test_a_policy_that_is_refused_for_an_unknown_reason_cuts_its_endpoints_off(lab1, new_network, attach):
    (host,), network = lab1.hosts, new_network()
    web, client = attach(host, network), attach(host, network)
    with closing(Server(web.ns, "web")), closing(Server(client.ns, "web")):
        with refusing(host, "m_recognise_"):
            assert reaches(client, web.v4)
            isolated = host.meshctl("policy", "isolate", network, "--select", web.name, "--ingress")
            assert (isolated.returncode, "not in force" in isolated.stderr) == (1, True)
            with promise("an isolated endpoint gets only what a rule allows"):
                assert not reaches(client, web.v4, seconds=SILENCE_S)
            wait_for("status explains it", NOTICED_S, lambda: "cut off" in host.meshctl("status").stdout)
        is_well(host)
        assert reaches(web, client.v4)


@pytest.fixture(scope="module")
def load():
    """Block MODULES in this guest, and return a function that loads some of them after all."""
    if not (os.environ.get("MESHD_BLOCK_MODULES") and os.environ.get("MESHD_PLATFORM") == "6.1"):
        pytest.skip("needs a guest of its own")
    BLOCK_LIST.parent.mkdir(exist_ok=True)
    BLOCK_LIST.write_text("".join(f"install {each} /bin/false\n" for each in MODULES))
    return lambda *modules: subprocess.run(
        ["modprobe", "--config", os.devnull, "--all", *modules], check=True
    )


@pytest.mark.long
@pytest.mark.remedy("kernel-option")
def test_blocked_modules_cost_only_their_features_until_they_are_loaded(load, lab2, new_network, attach):
    (host, entry), network = lab2.hosts, new_network()
    spare = ("attach", network, "--netns", f"/run/netns/{lab2.container('spare')}")
    assert "CONFIG_NFT_LIMIT" in host.meshctl(*spare).stderr
    load("nft_limit")

    web = attach(host, network, "--name", "web")
    made = host.json("service", "create", network, "web", "--port", "80:8000")
    client, ip = attach(host, network), made["ips"][0]
    with closing(Server(web.ns, "web")), socket_in(host.ns, "0.0.0.0", "udp") as taken:
        assert reaches(client, web.v4)
        says_once(host, "CONFIG_NFT_HASH")
        load("nft_hash")
        wait_for("the service answers", NOTICED_S, lambda: reaches(client, ip, 80))
        is_well(host)
        assert {"CONFIG_NFT_LOG", "CONFIG_NFT_REJECT", "CONFIG_NF_CONNTRACK_TIMEOUT"} <= absent(host)

        taken.bind(("0.0.0.0", 5300))
        assert "5300" in host.meshctl(*spare, "--publish", "5300:53/udp").stderr

        host.json("service", "update", "web", "--publish", "8080:80")
        says_once(host, "CONFIG_NFT_DUP_IPV4")
        host.wait_in_sync()
        assert ask(lab2.lan, host.address, 8080)[0] == "web"
        load("nft_dup_ipv4", "nft_dup_ipv6")
        wait_for("the other host forwards", NOTICED_S, lambda: ask(lab2.lan, entry.address, 8080)[0] == "web")

        host.json("policy", "isolate", network)
        with promise("an isolated endpoint gets only what a rule allows"):
            assert not reaches(client, web.v4, seconds=SILENCE_S)
        says_once(host, "CONFIG_NET_SCH_INGRESS")
        load("sch_ingress")
        says_once(host, "CONFIG_NET_CLS_BPF")
        load("cls_bpf", "nft_log", "nfnetlink_log", "nft_reject_inet")
        wait_for(
            "the rules log", NOTICED_S, lambda: " log " in host.run("nft", "list table inet meshd").stdout
        )
        is_well(host)

    wires.ip("-n", lab2.lan, "link", "set", "p2", "mtu", "1400")  # a narrow path, which a start measures
    host.stop()
    host.start()
    says_once(host, "CONFIG_NET_ACT_MIRRED")
    load("act_mirred")
    wait_for("the alarm ends", NOTICED_S, lambda: "CONFIG_" not in str(host.status()["health"]))
