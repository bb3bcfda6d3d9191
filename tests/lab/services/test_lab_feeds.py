"""How containers reach the feeds: on internal networks, with a policy, behind a firewall, and without a daemon."""

import http.client
import json
from contextlib import closing

import pytest

from meshctl.lab.host import wait_for
from meshd.core.plan.names import FEED_PORT, NAME_SERVERS
from tests.support.advice import ends, printed, run
from tests.support.safety import promise
from tests.support.sockets import ANSWER_S, SILENCE_S, Server, ask, connect

pytestmark = pytest.mark.long

V4, V6 = NAME_SERVERS
DUAL = ("--subnet", "10.1.0.0/24", "--subnet", "fd00:1::/64")
SOON_S = 60.0


def turn(host, **feeds):
    host.configure(feeds=feeds)
    assert host.json("reload")["restart"] == []


def get(ns, feed, server=V4, seconds=ANSWER_S):
    """Return a feed's document, or the HTTP status, or the name of the error."""
    try:
        with closing(http.client.HTTPConnection(server)) as client:
            client.sock = connect(ns, server, FEED_PORT, seconds=seconds)
            client.request("GET", f"/{feed}")
            response = client.getresponse()
            return json.load(response) if response.status == 200 else response.status
    except OSError as error:
        return type(error).__name__


def sees(ns, *names, server=V4):
    def so():
        found = get(ns, "prometheus", server, seconds=2)
        return isinstance(found, list) and {each["labels"]["__meta_meshd_endpoint"] for each in found} == {
            *names
        }

    wait_for(f"the feed at {server} lists {names}", SOON_S, so)


def test_a_reload_opens_and_closes_the_feeds_also_behind_a_firewall(operator):
    (host,) = operator.hosts(1, *DUAL)
    host.json("network", "create", "back", "--internal", "--ipv6")
    web, db = operator.attach(host, "web"), operator.attach(host, "db", network="back")
    rules = "iif lo accept; ct state established accept; meta l4proto ipv6-icmp accept;"
    run(
        host,
        f"nft 'table inet site {{ chain c {{ type filter hook input priority 0; policy drop; {rules} }}; }}'",
    )
    turn(host, prometheus=True)
    for server in NAME_SERVERS:
        sees(web.ns, "web", server=server)
        sees(db.ns, "db", server=server)
        sees(host.ns, "web", "db", server=server)
    assert get(web.ns, "traefik") == 404
    assert host.get("diff")["in_sync"]

    run(host, "nft delete table inet site")
    run(host, f"ip netns exec {operator.lab.lan} ip route add {V4} via {host.address}")
    assert get(operator.lab.lan, "prometheus") == 403

    turn(host, prometheus=False)
    wait_for("the table is removed", SOON_S, lambda: "meshd_feeds" not in run(host, "nft list tables"))
    with closing(Server(host.ns, "other", FEED_PORT)):
        assert ask(host.ns, V4, FEED_PORT)[0] == "other"
        with promise("only meshd answers at the feeds' address"):
            assert ask(db.ns, V4, FEED_PORT, seconds=SILENCE_S) == "TimeoutError"


@pytest.mark.guest
def test_a_restart_with_the_feeds_off_removes_their_table(operator):
    (host,) = operator.hosts(1, "--internal")
    turn(host, prometheus=True)
    sees(operator.attach(host, "reader").ns, "reader")
    host.kill()
    host.configure(feeds={"prometheus": False})
    host.start()
    wait_for("the table is removed", SOON_S, lambda: "meshd_feeds" not in run(host, "nft list tables"))
    assert get(host.ns, "prometheus") == "ConnectionRefusedError"


def test_a_reader_that_is_isolated_for_egress_needs_a_rule(operator):
    (host,) = operator.hosts(1)
    reader = operator.attach(host, "reader")
    turn(host, prometheus=True)
    host.json("policy", "isolate", "blue")
    sees(reader.ns, "reader")
    host.json("policy", "isolate", "blue", "--egress")
    with promise("the policy drops what it does not allow"):
        assert get(reader.ns, "prometheus", seconds=SILENCE_S) == "TimeoutError"
    run(host, printed_suggestion(host))
    sees(reader.ns, "reader")


def printed_suggestion(host):
    wait_for("a suggestion", SOON_S, lambda: str(FEED_PORT) in run(host, "meshctl policy denied --suggest"))
    return run(host, "meshctl policy denied --suggest")


def test_nobody_else_answers_while_the_daemon_is_down(operator):
    (host,) = operator.hosts(1)
    reader, lan = operator.attach(host, "reader"), operator.lab.lan
    run(host, f"ip netns exec {lan} ip address add {V4} dev lo")
    turn(host, prometheus=True)
    sees(reader.ns, "reader")
    host.kill()
    with closing(Server(host.ns, "local", FEED_PORT)), promise("only meshd answers at the feeds' address"):
        assert ask(reader.ns, V4, FEED_PORT, seconds=SILENCE_S) == "TimeoutError"
    host.start()
    sees(reader.ns, "reader")
    host.stop()
    run(host, f"ip address flush to {V4} dev lo")  # while the host has it, no packet for it is routed
    with closing(Server(lan, "router", FEED_PORT)):
        for ns in (reader.ns, host.ns):
            with promise("only meshd answers at the feeds' address"):
                assert isinstance(ask(ns, V4, FEED_PORT, seconds=SILENCE_S), str)
        run(host, "nft delete table inet meshd_feeds")
        assert ask(reader.ns, V4, FEED_PORT)[0] == "router", "the control: the table is what prevents it"


@pytest.mark.remedy("feeds-port")
def test_the_feeds_start_once_their_port_is_free(operator):
    (host,) = operator.hosts(1)
    reader = operator.attach(host, "reader")
    with closing(Server(host.ns, "other", FEED_PORT)):
        turn(host, prometheus=True)
        assert f":{FEED_PORT}" in run(host, printed(host, r"stop the program that uses it \((.*)\)"))
    ends(host, "feeds")
    sees(reader.ns, "reader")


@pytest.mark.remedy("https-conflict")
def test_a_host_name_goes_to_the_service_that_keeps_it(operator):
    (host,) = operator.hosts(1)
    turn(host, traefik=True)
    for name in ("old", "new"):
        backend = operator.attach(host, name)
        host.json("service", "create", "blue", name, "--port", "80:8000", "--https", "shop.example.com")
    owner, command = printed(host, r"Traefik prefers (\S+); .* run: (.*)")
    assert owner == "blue/old"
    run(host, command.replace("SERVICE", owner))
    ends(host, "host name")
    (service,) = get(backend.ns, "traefik")["http"]["services"].values()
    assert service["loadBalancer"]["servers"] == [{"url": f"http://{backend.v4}:8000"}]
    assert 'https = ["shop.example.com"]' in run(host, "meshctl export")
