"""An isolated endpoint stays closed whatever happens to the daemon, and whichever way a packet takes."""

import select
import threading
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from meshctl.client import Client
from meshctl.lab.host import wait_for
from tests.lab.labtools import long_except, lose_state
from tests.support.acceleration import is_silent
from tests.support.lab_services import PROTOCOLS, PUBLISHED, set_br_netfilter, site_in
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, Server, ask, connect, exchange, socket_in

TABLE = ("bridge", "meshd_policy")
FORBIDDEN = 8001


class Shop:
    """A network on which app=web may reach port 8000 of app=db."""

    def __init__(self, lab, network, attach, stack):
        self.lab, self.network, self._attach, self.stack = lab, network, attach, stack
        self.api = Client(str(lab.hosts[0].socket))

    def run(self, host, app, *flags):
        endpoint = self._attach(host, self.network, "--label", f"app={app}", *flags)
        self.stack.enter_context(closing(Server(endpoint.ns, endpoint.name)))
        return endpoint

    def isolate(self, app, **directions):
        return self._post("isolations", {"select": f"app={app}", **directions})

    def allow(self, source, destination, ports=("8000", "8000/udp")):
        return self._post("rules", {"from": source, "to": destination, "ports": ports})

    def remove(self, id_):
        assert self.api.delete("policy", "entries", id_)["warnings"] == []

    def _post(self, what, body):
        answer = self.api.post("policy", what, body={"network": self.network, **body})[1]
        assert answer["warnings"] == []
        return answer["entries"][0]["id"]


@pytest.fixture
def shop(lab3, overlay, attach):
    with ExitStack() as stack:
        yield Shop(lab3, overlay, attach, stack)


def reaches(ns, ip, port=8000, protocols=PROTOCOLS):
    return all(isinstance(ask(ns, ip, port, protocol), tuple) for protocol in protocols)


def is_dropped(ns, ip, port=8000):
    return all(ask(ns, ip, port, protocol, seconds=SILENCE_S) == "TimeoutError" for protocol in PROTOCOLS)


@contextmanager
def nothing_gets_through(source, destination, ip):
    """Send a forbidden datagram every millisecond while the body runs. None may arrive."""
    stop = threading.Event()

    def send():
        while not stop.wait(0.001):
            with suppress(OSError):  # there is no route before an attach
                sender.sendto(b"!", (ip, FORBIDDEN))

    with socket_in(source, ip, "udp") as sender, socket_in(destination, ip, "udp") as receiver:
        receiver.bind(("", FORBIDDEN))
        receiver.setblocking(False)
        thread = threading.Thread(target=send)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
        with promise("the policy lets no forbidden packet through"):
            assert not select.select([receiver], [], [], 0)[0], receiver.recvfrom(1)


def test_a_new_container_is_closed_from_before_its_attach_until_after_its_detach(lab3, shop):
    host = lab3.hosts[0]
    shop.isolate("db", ingress=True, egress=True)
    other, ns = shop.run(host, "cache"), lab3.container("brief")
    ip, where = other.v4.rpartition(".")[0] + ".99", ("--netns", f"/run/netns/{ns}")
    with nothing_gets_through(other.ns, ns, ip), nothing_gets_through(ns, other.ns, other.v4):
        host.json("attach", shop.network, *where, "--ip", ip, "--label", "app=db")

        def both_directions_were_denied():
            return len({each["direction"] for each in host.get("policy", "denied")["flows"]}) == 2

        wait_for("the packets to be denied", 20, both_directions_were_denied)
        host.json("detach", shop.network, *where)


@pytest.mark.long
def test_rules_hold_while_the_daemon_is_away_or_loses_its_state_and_return_after_a_flush(lab3, shop):
    one, two, _ = lab3.hosts
    web, cache, db = shop.run(one, "web"), shop.run(one, "cache"), shop.run(two, "db")
    rule = shop.allow("app=web", "app=db")
    shop.isolate("db")
    connection = shop.stack.enter_context(connect(web.ns, db.v6, 8000))
    with nothing_gets_through(cache.ns, db.ns, db.v4):
        for end, forget in ((two.stop, False), (two.kill, False), (two.kill, True)):
            end()
            assert exchange(connection)[0] == db.name
            if forget:
                lose_state(two)
            two.start()
            assert reaches(web.ns, db.v4)
            two.wait_in_sync()
        two.stop()  # to the next daemon, other rules look like those of an earlier version
        assert two.run("nft", "add", "rule", *TABLE, "m_stray", "counter").returncode == 0
        two.start()
        two.wait_in_sync()
        assert "counter" not in two.run("nft", "list", "chain", *TABLE, "m_stray").stdout
    assert two.run("nft", "flush", "ruleset").returncode == 0
    two.wait_in_sync()
    with promise("the policy lets no forbidden packet through"):
        assert is_dropped(cache.ns, db.v4)
    assert exchange(connection)[0] == db.name
    shop.remove(rule)
    with promise("the policy lets no forbidden packet through"):
        assert is_silent(connection)


@pytest.mark.parametrize("br_netfilter", long_except([False, True], True))
def test_rules_hold_through_services_and_published_ports(lab3, shop, attach, br_netfilter):
    one, two, three = lab3.hosts
    set_br_netfilter(lab3, br_netfilter)
    site = shop.stack.enter_context(site_in(lab3, attach))
    db = shop.run(two, "db", "--publish", "9090:8000", "--publish", "9090:8000/udp")
    callers = [(shop.run(host, "web"), shop.run(host, "cache")) for host in (one, two)]
    service = site.create(shop.network, "store", selector=["app=db"], published=PUBLISHED, check="tcp")
    addresses = [ip.partition("/")[0] for ip in service["ips"]]
    shop.isolate("db", ingress=True, egress=True)
    shop.isolate("web")
    shop.allow("app=web", "store", ("80", "80/udp"))
    assert reaches(callers[1][0].ns, two.address, 9090)
    shop.isolate("web", egress=True)
    for web, cache in callers:
        assert all(reaches(web.ns, ip, 80) for ip in addresses)
        assert reaches(web.ns, db.v4)
        with promise("the policy lets no forbidden packet through"):
            assert is_dropped(cache.ns, addresses[0], 80)
    with promise("the policy lets no forbidden packet through"):
        assert is_dropped(db.ns, addresses[0], 80)
    shop.allow("app=db", "store", ("80", "80/udp"))
    assert reaches(db.ns, addresses[0], 80)
    entries = ((one.address, 8080), (two.address, 8080), (two.address, 9090))
    with promise("the policy lets no forbidden packet through"):
        assert all(is_dropped(three.ns, *entry) for entry in entries)
    shop.allow("outside", "app=db")
    assert all(reaches(three.ns, *entry) for entry in entries)

    def checked():
        return [each["state"] for each in one.get("services", service["id"])["backends"]] == ["ready"]

    wait_for("the health check to pass", 20, checked)


@pytest.mark.long
def test_running_endpoints_keep_their_rules_if_the_only_records_are_lost(lab3, new_network, attach):
    host = lab3.hosts[0]
    with ExitStack() as stack:
        shop = Shop(lab3, new_network("--driver", "bridge"), attach, stack)
        web, cache, db = (shop.run(host, app) for app in ("web", "cache", "db"))
        shop.allow("app=web", "app=db")
        shop.isolate("db")
        with nothing_gets_through(cache.ns, db.ns, db.v4):
            host.kill()
            lose_state(host)
            host.start()
            wait_for("the alarm", 60, lambda: "policy records" in str(host.status()))
            host.wait_in_sync()
            assert reaches(web.ns, db.v4)

    def has_recovered():
        alarms = [each["alarm"] for each in host.events() if each.get("alarm") in ("rolled-back", "relearnt")]
        return alarms[-1:] == ["relearnt"]

    wait_for("the host to trust its state again", 60, has_recovered)


@pytest.mark.long
def test_a_host_that_leaves_keeps_no_table_of_a_feature(lab3, shop):
    three = lab3.hosts[2]
    shop.isolate("db")
    shop.run(three, "db")
    assert three.run("nft", "list", "table", *TABLE).returncode == 0
    three.json("leave", "--yes")
    wait_for("the daemon to end", 30, lambda: not three.alive)
    assert "meshd_" not in three.run("nft", "list", "tables").stdout
