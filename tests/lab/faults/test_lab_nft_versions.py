"""A host on which meshd and another program use different versions of nft."""

import subprocess
from contextlib import closing

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.lab.labtools import released_json, released_package
from tests.support import nfts
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, Server, ask, both_ends, connect, exchange, listen

pytestmark = [nfts.DOWNLOADS, pytest.mark.timeout(600)]

NOTICED_S = 150.0
UNPORTABLE = "0.2.1807"  # the last release whose sets crash an older nft
NEW = nfts.NEWER[0]


@pytest.fixture
def install(lab2):
    """Stop the daemon, delete all tables, and return a function that installs an nft for the daemon."""
    host = lab2.hosts[0]
    with nfts.replaceable(lab2) as replace:
        host.stop()
        host.run("nft", "flush ruleset")
        yield replace
        host.stop()
        host.run("nft", "flush ruleset")
    host.start()


def nft(host, release, *words):
    argv = [*wires.netns_prefix(host.ns), nfts.program(release), *words]
    return subprocess.run(argv, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("release", [nfts.OLDEST, *nfts.NEWER])
def test_an_upgrade_removes_the_harmful_sets_and_keeps_all_state(
    lab2, install, new_network, attach, stack, release
):
    host, old = lab2.hosts[0], stack.enter_context(released_package(lab2, UNPORTABLE))
    install(release)
    host.start(old)
    network = new_network("--ipv6")

    def backend(*flags):
        made = attach(host, network, "--alias", "web", "--label", "app=web", *flags)
        stack.enter_context(closing(Server(made.ns, made.name)))
        return made

    def oldest_nft_works():
        return nft(host, nfts.OLDEST, "list ruleset").returncode == 0

    def policy_table():
        return nft(host, release, "-a", "-t", "list table bridge meshd_policy").stdout.splitlines()[0]

    first, stranger = backend("--publish", "9000:9000"), attach(host, network)
    clients = [attach(host, network, "--label", "app=client") for _ in range(4)]
    flags = ("--port", "80:8000", "--publish", "8080:80", "--affinity", "--lan-address", wires.address(200))
    service = host.json("service", "create", network, "web", *flags)
    host.json("policy", "allow", network, "--from", "app=client", "--to", "app=web")
    released_json(old, host, "policy", "isolate", network, "--select", "app=web", "--ingress", "--egress")
    ways = [(each.ns, ip, 80) for each in clients for ip in service["ips"]]
    calls = [stack.enter_context(connect(*way)) for way in ways]
    listener = stack.enter_context(listen(first.ns, 9000))
    masqueraded, served = both_ends(stack, listener, clients[0].ns, host.address, 9000)
    for _ in range(3):  # only affinity now keeps all clients at the first backend
        backend()
    assert oldest_nft_works() == (release == nfts.OLDEST)
    table = policy_table()

    host.stop()
    host.start()
    host.wait_in_sync()
    wait_for("the oldest nft reads the tables", NOTICED_S, oldest_nft_works)
    assert policy_table() == table, "a new table would lack the connections that opened meanwhile"
    served.sendall(b"!")
    assert masqueraded.recv(1) == b"!"
    calls += (stack.enter_context(connect(*way)) for way in ways)
    assert {exchange(each)[0] for each in calls} == {first.name}
    with promise("the policy lets no forbidden packet through"):
        assert ask(stranger.ns, first.v4, 8000, seconds=SILENCE_S) == "TimeoutError"
    host.json("service", "rm", service["id"])


def names_the_cause(text):
    return "nft crashes on table inet bans" in text and "upgrade nftables to 1.1.2" in text


@pytest.mark.remedy("nft-version")
@pytest.mark.parametrize("remedy", ["upgrade", "delete"])
def test_a_table_that_crashes_nft_is_named_and_opens_nothing(
    lab2, install, new_network, attach, stack, remedy
):
    host = lab2.hosts[0]
    install(nfts.OLDEST)
    host.start()
    network = new_network()
    web, db, client = (attach(host, network) for _ in range(3))
    for each in (web, db):
        stack.enter_context(closing(Server(each.ns, each.name)))
    nft(host, NEW, "add table inet bans; add set inet bans banned { type ipv4_addr; }").check_returncode()
    wait_for("the alarm", NOTICED_S, lambda: names_the_cause(str(host.status()["health"])))
    assert names_the_cause(host.meshctl("doctor").stdout)
    assert names_the_cause(host.meshctl("service", "create", network, web.name, "--port", "80:8000").stderr)
    assert names_the_cause(host.meshctl("policy", "isolate", network, "--select", db.name).stderr)
    host.meshctl("policy", "allow", network, "--from", web.name, "--to", db.name)
    with promise("an isolated endpoint gets only what a rule allows"):
        assert ask(client.ns, db.v4, 8000, seconds=SILENCE_S) == "TimeoutError"

    host.stop()
    logged = len(host.log.read_text())
    host.start()
    assert names_the_cause(host.log.read_text()[logged:])
    assert names_the_cause(host.meshctl("status").stdout)
    assert ask(client.ns, web.v4, 8000)[0] == web.name
    with promise("an isolated endpoint gets only what a rule allows"):
        assert ask(client.ns, db.v4, 8000, seconds=SILENCE_S) == "TimeoutError"

    if remedy == "upgrade":
        install(NEW)
    else:
        nft(host, NEW, "delete table inet bans").check_returncode()
    wait_for("all is well", NOTICED_S, lambda: not host.status()["health"])
    assert ask(client.ns, host.get("services", web.name)["ips"][0], 80)[0] == web.name
    assert ask(web.ns, db.v4, 8000)[0] == db.name
    host.json("service", "rm", web.name)


def test_a_loaded_policy_can_still_be_tightened_while_nft_crashes(lab2, install, new_network, attach, stack):
    host = lab2.hosts[0]
    install(nfts.OLDEST)
    host.start()
    network = new_network()
    db, client = attach(host, network), attach(host, network)
    stack.enter_context(closing(Server(db.ns, db.name)))
    (rule,) = host.json("policy", "allow", network, "--from", client.name, "--to", db.name)["entries"]
    host.json("policy", "isolate", network, "--select", db.name)
    nft(host, NEW, "add table inet bans; add set inet bans banned { type ipv4_addr; }").check_returncode()
    wait_for("the alarm", NOTICED_S, lambda: names_the_cause(str(host.status()["health"])))
    assert ask(client.ns, db.v4, 8000)[0] == db.name
    host.json("policy", "rm", rule["id"])
    with promise("an isolated endpoint gets only what a rule allows"):
        assert ask(client.ns, db.v4, 8000, seconds=SILENCE_S) == "TimeoutError"
    nft(host, NEW, "delete table inet bans").check_returncode()
