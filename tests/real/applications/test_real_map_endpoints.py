"""The live map's nodes, counts and commands for endpoints that are not Docker's, in a real browser."""

import itertools
from contextlib import ExitStack, closing

import pytest

from meshctl.lab.host import wait_for
from tests.real.rigs.browser import browser, served_map
from tests.support.guests import Guest
from tests.support.sockets import Server, answers

pytestmark = pytest.mark.long

_numbers = itertools.count(1)


class Site:
    """A network on two hosts, and the first host's map."""

    def __init__(self, lab, window, stack):
        self.lab, self.window, self.stack = lab, window, stack
        self.network = f"net{next(_numbers)}"
        lab.hosts[0].json("network", "create", self.network)
        lab.hosts[1].wait_network(self.network)

    def attach(self, host, name, *options, serves=True):
        ns = self.lab.container(f"{name}{next(_numbers)}")
        made = host.json("attach", self.network, "--netns", f"/run/netns/{ns}", "--name", name, *options)
        if serves:
            self.stack.enter_context(closing(Server(ns, name)))
        return ns, made["ips"][0].partition("/")[0]

    def nodes(self):
        found = self.window.ask(
            "[...byId('nodes').children].map(e => [e.dataset.key, e.dataset.level, e.title])"
        )
        own = (each for each in found if each[0].startswith(f"network {self.network}/"))
        return {title.split(": ")[0].split("/")[-1]: (level, title.split(": ")[1]) for _, level, title in own}

    def run_command_of(self, problem):
        """Pick a problem, run its first command on the host that it names, and return the output."""
        alert = f"[...byId('alerts').children].find(e => e.innerText.includes('{problem}'))"
        self.window.wait(f"Boolean({alert})")
        line = self.window.ask(
            f"{alert}.click(); document.querySelector('#picked code').parentNode.innerText"
        )
        host, command = line.removeprefix("On ").split(": ", 1)
        return self.lab.host(host).run("sh", "-c", f"{command} 2>&1").stdout


@pytest.fixture
def site(lab, tmp_path):
    with (
        ExitStack() as stack,
        browser(tmp_path / "browser") as window,
        served_map(lab.hosts[0].socket) as url,
    ):
        window.open(url)
        yield Site(lab, window, stack)
        assert window.said == []


def test_an_endpoint_that_ends_stays_one_node_also_on_a_new_page(site):
    one, two = site.lab.hosts
    (app, _), (db, address) = site.attach(one, "app"), site.attach(two, "db")
    wait_for("the call is drawn", 30, lambda: answers(app, address, 8000) and len(site.nodes()) == 2)
    two.json("detach", site.network, "--netns", f"/run/netns/{db}")

    def calls_fail():
        one.run("ip", "netns", "exec", app, "dig", "+short", "+tries=1", "@169.254.53.53", "db")
        answers(app, address, 8000)
        return site.nodes().get("db", [""])[0] == "fail"

    for _ in range(2):
        wait_for("the node is red", 40, calls_fail)
        assert [*sorted(site.nodes())] == ["app", "db"]
        assert site.nodes()["db"][1] == "ended, host2"
        site.window.open(site.window.ask("location.href"))


def test_the_command_for_an_unhealthy_backend_names_the_cause(site):
    one, two = site.lab.hosts
    site.attach(one, "api1", "--label", "app=api")
    site.attach(two, "api2", "--label", "app=api", serves=False)
    one.json(
        "service", "create", site.network, "api", "--select", "app=api", "--port", "80:8000", "--check", "tcp"
    )
    assert "port 8000: connection refused" in site.run_command_of("api2: unhealthy")


def test_the_command_for_an_attached_hosts_denied_call_names_the_policy(site):
    one, two = site.lab.hosts
    _, address = site.attach(one, "vault")
    two.json("attach", site.network, "--host")
    one.json("policy", "isolate", site.network, "--select", "vault")
    assert not answers(two.ns, address, 8000)
    assert f"meshctl policy allow {site.network}" in site.run_command_of("vault: denied")
    assert "packet dropped" in site.window.ask("byId('picked').innerText").replace("packets", "packet")


def test_a_guest_is_marked_and_red_while_no_machine_has_its_tap(site):
    guest = Guest(site.lab, site.stack).start(site.lab.hosts[1], site.network)
    wait_for("the guest is drawn", 30, lambda: site.nodes() == {guest.name: ("ok", "VM, ready, host2")})
    guest.close_tap(guest.tap)
    assert "no virtual machine has it open" in site.run_command_of(f"{guest.name}: not running")
