"""A rented server and three hosts in two homes form one network, with no setting and no forwarded port."""

import itertools
import re
import subprocess
import time

import pytest

from meshctl.lab.host import wait_for
from tests.lab import wireguard
from tests.lab.capture import Capture
from tests.lab.sites import RESUMES_S, answers, carries, complaints, member, reaches, sites, talk
from tests.support.advice import ends
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, ask

long = pytest.mark.long
PAYLOAD = b"?" * 64  # what the requests of tests/support/sockets.py consist of


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with sites(tmp_path_factory.mktemp("sites")) as made:
        yield made


@pytest.fixture(scope="module")
def blue(site):
    """A container on each host. They have reached each other."""
    found = site.containers("blue")
    talk(*found)
    return found


def test_all_pairs_talk_and_the_hosts_say_by_which_path(site, blue):
    server, first, neighbour, far = site.hosts
    assert [(a.name, b.name) for a, b in itertools.combinations(blue, 2) if not carries(a, b)] == []
    reaches(first, neighbour, "lan")
    reaches(first, server, "nat")
    reaches(first, far, "relay", server)
    assert [member(server, host)["public_address"] for host in site.hosts] == [
        None,
        *map(site.public, site.hosts[1:]),
    ]
    notes = {line.split()[0]: line for line in first.meshctl("members").stdout.splitlines()}
    assert "relays for host2 host3 host4" in notes["host1"]
    assert "same-lan" in notes["host3"]
    assert "via host1" in notes["host4"]
    assert "c2 reaches c4 through the relay host1" in first.meshctl("trace", "c2", "c4").stdout
    for host in site.hosts:
        ends(host)


@long
def test_ping_doctor_and_the_map_work_from_every_host(site, blue):
    server, first, neighbour, far = site.hosts
    for host, other in itertools.permutations(site.hosts, 2):
        verdict = host.json("ping", other.name)
        assert [step for step in verdict["steps"] if step["state"] != "ok"] == []
    for host in (server, far):
        found = host.json("doctor", "--all")
        assert [each for each in found if each["state"] == "fail" or each["check"] == "paths"] == []
        assert {each["host"] for each in found} == {each.name for each in site.hosts}
    names = {each["id"]: each["name"] for each in first.get("members")}
    relayed = {(names[p["from"]], names[p["to"]], names[p["via"]]) for p in first.get("paths")["relayed"]}
    pairs = [(first.name, far.name), (neighbour.name, far.name)]
    assert relayed == {(*ends_, server.name) for pair in pairs for ends_ in (pair, pair[::-1])}


@long
def test_hosts_in_one_home_talk_over_its_lan(site, blue):
    _, first, neighbour, _ = site.hosts
    reaches(first, neighbour, "lan")

    def sent_to_the_internet(*pair):
        wan = site.lab.dir.parent / "wan"
        with Capture(site.switch(first), "wan", "greater 1000", wan) as capture:
            assert carries(*pair)
        return len(capture.frames())

    # Gossip has a few large packets too.
    assert sent_to_the_internet(blue[1], blue[2]) < 20 < sent_to_the_internet(blue[1], blue[0])


@long
def test_the_relay_sees_no_payload(site, blue, tmp_path):
    server = site.hosts[0]

    def on_the_server(source, target):
        with Capture(server.ns, wireguard.device(server), "", tmp_path / target.name) as capture:
            assert carries(source, target)
        return b"".join(capture.frames())

    assert PAYLOAD in on_the_server(blue[1], blue[0]), "the capture is inside the server's own encryption"
    relayed = on_the_server(blue[1], blue[3])
    assert len(relayed) > 100_000
    with promise("no clear-text packet is sent"):
        assert PAYLOAD not in relayed


@long
def test_a_server_without_containers_publishes_backends_at_home(site, blue):
    server, first, _, far = site.hosts
    first.json("network", "create", "front", "--encrypted")
    for host in (first, far):
        site.attach(host, "front", f"on-{host.name}", "--label", "app=shop")
    options = ("--select", "app=shop", "--port", "8000", "--publish", "8080:8000", "--check", "tcp")
    server.wait_network("front")
    server.json("service", "create", "front", "shop", *options)
    seen = set()

    def both_answer():
        seen.add(ask(site.lab.lan, server.address, 8080, size=50_000, seconds=2))
        return seen >= {("on-host2", "192.0.2.254"), ("on-host4", "192.0.2.254")}

    wait_for("both backends answer, and see the client's address", RESUMES_S, both_answer)


@long
def test_services_and_policy_apply_over_a_relay(site, blue):
    server, first, neighbour, far = site.hosts
    far.json("network", "create", "shop", "--encrypted")  # so a host behind NAT hands out the addresses
    db, web, other = (site.attach(*each) for each in ((far, "shop", "db", "--label", "app=db"), (first, "shop", "web"), (neighbour, "shop", "other")))  # fmt: skip
    talk(db, web, other)
    far.json("service", "create", "shop", "sql", "--select", "app=db", "--port", "5432:8000")
    address = far.get("services", network="shop")[0]["ips"][0].partition("/")[0]

    def served(client, seconds=2.0):
        return ask(client.ns, address, 5432, seconds=seconds) == ("db", client.v4)

    wait_for("the service answers", RESUMES_S, lambda: served(web) and served(other))
    traced = first.meshctl("trace", "web", "sql", "--port", "5432").stdout
    assert "host2 reaches host4 through the relay host1" in traced
    server.json("policy", "allow", "shop", "--from", "web", "--to", "db", "--port", "8000")
    server.json("policy", "isolate", "shop", "--select", "db")
    wait_for("the policy applies", RESUMES_S, lambda: not served(other, SILENCE_S) and not answers(web, db))
    assert served(web, 10)
    assert carries(web, db)


@long
def test_a_new_public_address_needs_no_action(site, blue):
    server, first, _, far = site.hosts
    for host in (first, far):
        site.redial(host)
        talk(*blue)
        wait_for(
            "the server has the new address",
            RESUMES_S,
            lambda host=host: member(server, host)["public_address"] == site.public(host),
        )
    for host in site.hosts:
        ends(host)


@long
def test_a_cut_lan_is_relayed_and_then_used_again(site, blue):
    server, first, neighbour, _ = site.hosts
    with site.cut(first, neighbour):
        reaches(first, neighbour, "relay", server)
        talk(blue[1], blue[2])
    reaches(first, neighbour, "lan")
    with site.unplugged(server):
        talk(blue[1], blue[2])
    site.all_alive()
    talk(*blue)


@long
def test_forwarding_goes_on_without_daemons_and_restarts_do_not_interrupt_it(site, blue):
    pairs = [*itertools.combinations(blue, 2)]
    try:
        site.hosts[0].kill()
        time.sleep(20)  # the other hosts declare the relay failed
        assert all(carries(*pair) for pair in pairs)
        for host in site.hosts[1:]:
            host.kill()
        time.sleep(40)  # longer than a NAT router remembers an idle flow
        assert all(carries(*pair) for pair in pairs)
        site.redial(site.hosts[1])
        talk(*blue)
    finally:
        for host in reversed(site.hosts):
            if not host.alive:
                host.start()
    assert all(carries(*pair) for pair in pairs)
    site.all_alive()
    for host in site.hosts:
        ends(host)


@long
def test_the_server_never_accepts_vxlan_from_the_private_address_of_a_host_that_joins(tmp_path):
    with sites(tmp_path, bare=True) as site, (tmp_path / "changes").open("w") as changes:
        server, first, neighbour, far = site.hosts
        site.join(server)
        site.containers("blue", server)
        monitor = subprocess.Popen(server.argv("stdbuf", "-oL", "nft", "monitor"), stdout=changes)
        site.stack.callback(monitor.wait)
        site.stack.callback(monitor.terminate)

        def has_logged(table):
            server.run("nft", f"add table ip {table}; delete table ip {table}")
            return table in (tmp_path / "changes").read_text()

        wait_for("the monitor runs", RESUMES_S, lambda: has_logged("before"))
        for host in (first, far):
            site.join(host)
        site.all_alive()
        # It meets a host on its own LAN first. Only the server would accept a single-use token.
        shared = server.json("token", "--shared")["token"]
        site.join(neighbour, token=shared, gossip={"seeds": [first.address]})
        site.all_alive()
        server.wait_in_sync()
        wait_for("the monitor has caught up", RESUMES_S, lambda: has_logged("after"))
        with promise("VXLAN is accepted only from members"):
            assert not re.findall(r"m_members4 .*192\.168\..*", (tmp_path / "changes").read_text())


@long
def test_joining_and_a_quiet_minute_raise_no_suspicion_and_no_alarm(tmp_path):
    with sites(tmp_path) as site:
        talk(*site.containers("blue"))
        time.sleep(60)
        assert complaints(*site.hosts) == []
