"""A domain that points at internal addresses: what stays closed, and the advice for a domain of one's own."""

import pytest

from meshctl.lab.host import wait_for
from tests.lab import dnssite
from tests.lab.dnssite import FIRST
from tests.lab.labtools import released_package
from tests.lab.outsidesite import (
    LINK_LOCAL,
    ON_LAN,
    ON_LAN6,
    OTHER_PORT,
    PORT,
    PRIVATE,
    PRIVATE6,
    PUBLIC,
    PUBLIC6,
    is_dropped,
    outside_of,
    reaches,
)
from tests.support.advice import ends, printed, run
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, ask, connect, exchange

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

INTERNAL = [PRIVATE, PRIVATE6, LINK_LOCAL, ON_LAN, ON_LAN6]
CLOSED = "a domain rule opens no internal address"
ALARM = "domain: rules open only public addresses"


@pytest.fixture
def site(operator):
    """Return a host, its DNS zone, and a container that may call only the names below example.com."""
    (host,) = operator.hosts(1, "--ipv6")
    zone = operator.stack.enter_context(outside_of(operator.lab))
    dnssite.use_resolv_conf(host, f"nameserver {FIRST}\n", until=FIRST)
    zone["nas.example.com"] = [*INTERNAL, PUBLIC[0], PUBLIC6[0]]
    run(host, f"meshctl policy allow blue --from worker --to 'domain:*.example.com' --port {PORT}")
    run(host, "meshctl policy isolate blue --egress")
    return host, zone, operator.attach(host, "worker").ns


def look_up(ns, name):
    return [ip for kind in ("A", "AAAA") for ip in dnssite.ask(ns, name, kind)]


@pytest.mark.remedy("policy-internal-domain")
def test_internal_addresses_open_only_once_the_domain_is_declared_internal(site):
    host, zone, worker = site
    zone.update({"ads.example.com": ["0.0.0.0", "::"], "other.example.com": ["172.31.9.2"]})
    for ip in look_up(worker, "ads.example.com"):
        ask(worker, ip, PORT, seconds=SILENCE_S)
    look_up(worker, "other.example.com")
    assert len(look_up(worker, "nas.example.com")) == len(INTERNAL) + 2
    assert reaches(worker, PUBLIC[0])
    assert reaches(worker, PUBLIC6[0])
    with promise(CLOSED):
        assert [ip for ip in INTERNAL if not is_dropped(worker, ip)] == []
    command = printed(host, f"{ALARM}.* nas.example.com .* only if the domain is yours: (.*)")
    assert (
        command
        == f"meshctl policy allow blue --from worker --to internal-domain:nas.example.com --port {PORT}"
    )
    trace = ("trace", "worker", PRIVATE, "--port", str(PORT))
    denied = host.meshctl(*trace)
    assert (denied.returncode, command in denied.stdout) == (1, True), denied.stdout
    run(host, command)
    assert [ip for ip in INTERNAL if not reaches(worker, ip)] == []
    assert host.meshctl(*trace).returncode == 0
    ends(host)
    with promise("the policy drops what it does not allow"):
        assert is_dropped(worker, PRIVATE, OTHER_PORT)


def test_0_2_2314_ignores_an_internal_domain_rule_and_an_upgrade_closes_what_it_opened(operator, site):
    host, zone, worker = site
    zone["own.test"] = [PUBLIC[1]]
    run(host, "meshctl policy allow blue --from worker --to internal-domain:own.test")

    def restart(*package):
        host.stop()
        if package:  # that release cannot take over this version's tables
            host.run("nft", "flush", "ruleset")
        host.start(*package)
        host.wait_in_sync()
        wait_for("meshd answers", 30, lambda: dnssite.ask(worker, "worker", timeout=1))

    with released_package(operator.lab, "0.2.2314") as package:
        restart(package)
        assert dnssite.ask(worker, "own.test") == [PUBLIC[1]]
        assert is_dropped(worker, PUBLIC[1])
        look_up(worker, "nas.example.com")
        assert [ip for ip in INTERNAL if not reaches(worker, ip)] == []
        with connect(worker, PRIVATE, PORT) as connection:
            exchange(connection)
            restart()
            connection.settimeout(SILENCE_S)
            with promise(CLOSED), pytest.raises((TimeoutError, ConnectionResetError)):
                exchange(connection)
    with promise(CLOSED):
        assert [ip for ip in INTERNAL if not is_dropped(worker, ip)] == []
    assert reaches(worker, PUBLIC[0])
    printed(host, f"{ALARM}.* internal-domain:nas.example.com")
    dnssite.ask(worker, "own.test")
    assert reaches(worker, PUBLIC[1])
