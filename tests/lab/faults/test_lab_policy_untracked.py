"""``firewall.tracking = "isolated"`` through reloads, isolations, flushes and rollbacks."""

from contextlib import closing

import pytest

from tests.support.forgetting import abort, assert_senders_are_reset, entries, sets_of
from tests.support.lab_services import set_br_netfilter, site_in
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, Server, ask, connect, exchange, socket_in


@pytest.fixture
def host(lab2):
    set_tracking(lab2.hosts[1], "isolated")
    return lab2.hosts[1]


@pytest.fixture
def serving(overlay, attach, stack):
    def start(host, name, *flags):
        endpoint = attach(host, overlay, "--name", name, "--label", f"app={name}", *flags)
        stack.enter_context(closing(Server(endpoint.ns, name, 8000)))
        return endpoint

    return start


@pytest.fixture
def call(stack):
    def open_connection(client, address, port=8000, protocol="tcp"):
        connection = stack.enter_context(connect(client.ns, address, port, protocol))
        assert exchange(connection)
        return connection

    return open_connection


def set_tracking(host, tracking):
    host.configure(firewall={"tracking": tracking})
    assert host.json("reload")["restart"] == []


def isolate(host, network, name, *flags):
    return host.json("policy", "isolate", network, "--select", name, *flags)["entries"][0]["id"]


def tcp_entries_with(host, peer):
    return [
        each
        for each in entries(host, *sets_of("open", "brief", "closed"))
        if peer.v4 in each["val"]["concat"]
    ]


def assert_reset(*connections):
    for each in connections:
        with (
            promise("no data is delivered on a guess"),
            pytest.raises((ConnectionResetError, TimeoutError)) as caught,
        ):
            exchange(each)
        assert caught.type is ConnectionResetError, f"{each} hangs"


@pytest.mark.guest
def test_reloads_drop_no_connection_and_an_isolation_resets_only_the_untracked(
    lab2, host, overlay, serving, call
):
    web, db = serving(lab2.hosts[0], "web"), serving(host, "db")
    untracked = [call(db, web.v4), call(web, db.v6)]
    tracked = [call(db, web.v4, protocol="udp")]
    assert tcp_entries_with(host, web) == []
    set_tracking(host, "all")
    tracked.append(call(db, web.v4))
    assert all(map(exchange, untracked + tracked))
    isolate(host, overlay, "db")
    assert_reset(*untracked)
    set_tracking(host, "isolated")
    assert all(map(exchange, tracked))
    with promise("the policy lets no forbidden packet through"):
        assert ask(web.ns, db.v4, 8000, seconds=SILENCE_S) == "TimeoutError"


@pytest.mark.long
def test_only_endpoints_that_were_untracked_get_a_warning_after_a_flush_and_a_restart(host, overlay, serving):
    serving(host, "older")
    isolate(host, overlay, "*", "--audit")
    serving(host, "newer")
    set_tracking(host, "all")
    host.stop()
    host.run("nft", "flush ruleset")
    host.start()
    assert host.json("policy", "isolate", overlay, "--select", "newer")["warnings"] == []
    (warning,) = host.json("policy", "isolate", overlay, "--select", "older")["warnings"]
    assert f"on {host.name}:" in warning


def between_fixed_ports(stack, client, server):
    """Return both ends of a connection from port 5000 to port 5000."""
    with socket_in(server.ns, server.v4) as listener:
        listener.bind(("", 5000))
        listener.listen()
        calling = stack.enter_context(connect(client.ns, server.v4, 5000, source=("", 5000)))
        return calling, stack.enter_context(listener.accept()[0])


@pytest.mark.long
@pytest.mark.parametrize("flushed", [False, True], ids=["kept", "flushed"])
@pytest.mark.parametrize("ended_by", ["reload", "restart", "policy rm"])
def test_entry_from_earlier_tracking_does_not_admit_the_reverse_connection(
    lab2, host, overlay, serving, stack, ended_by, flushed
):
    web, db, _ = serving(lab2.hosts[0], "web"), serving(host, "db"), serving(host, "other")
    isolate(host, overlay, "other")  # so the sets stay
    if ended_by == "policy rm":
        isolation = isolate(host, overlay, "db")
    else:
        set_tracking(host, "all")
    outgoing = between_fixed_ports(stack, db, web)
    assert tcp_entries_with(host, web)
    if ended_by == "policy rm":
        host.json("policy", "rm", isolation)
    elif ended_by == "reload":
        set_tracking(host, "isolated")
    else:
        host.stop()
        host.configure(firewall={"tracking": "isolated"})
        host.start()
    assert tcp_entries_with(host, web) == []
    for end in outgoing:
        abort(end)
    incoming = between_fixed_ports(stack, web, db)
    isolate(host, overlay, "db")
    if flushed:
        host.run("nft", "flush ruleset")
        host.wait_in_sync()
    assert_senders_are_reset([incoming])


@pytest.mark.long
@pytest.mark.parametrize("br_netfilter", [False, True])
@pytest.mark.parametrize("allowed", [False, True], ids=["denied", "allowed"])
def test_older_translated_connections_follow_a_first_isolation(
    lab2, host, overlay, attach, serving, stack, call, br_netfilter, allowed
):
    set_br_netfilter(lab2, br_netfilter)
    serving(host, "db", "--publish", "9090:8000")
    callers = [serving(each, f"web{each.number}") for each in lab2.hosts]
    service = stack.enter_context(site_in(lab2, attach)).create(overlay, "store", selector=["app=db"])
    ways = [(service["ips"][0].partition("/")[0], 80), (host.address, 9090)]
    older = [call(caller, *way) for caller in callers for way in ways]
    sources = (
        ["web1", "web2", "outside"] if allowed else ["host"]
    )  # a masqueraded caller must not count as host
    for source in sources:
        host.json("policy", "allow", overlay, "--from", source, "--to", "db", "--port", "8000")
    isolate(host, overlay, "db")
    if allowed:
        assert all(map(exchange, older))
    else:
        assert_reset(*older)
