"""While the daemon is down, glibc finds no outside machine under a cluster name, but finds all other names."""

import functools
import os
import signal
import socket
import subprocess
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.daemon import Manager
from meshctl.lab.host import wait_for
from meshd.core.plan.names import NAME_PORT, NAME_SERVERS
from meshd.model import Address
from meshd.system.agent.sockets import bind
from tests.lab import dnssite
from tests.lab.dnssite import ANSWERS, FIRST, ask
from tests.lab.labtools import long_except
from tests.support.safety import promise

OUTSIDE = ANSWERS[FIRST]
CLUSTER_NAMES = ("db", "DB.blue", "db.blue.mesh.internal", "postgres", "api", "printer", "stopped")
OUTSIDE_NAMES = ("wiki", "wiki.corp.example", "db.example.org", "elsewhere")
SEARCH_LISTS = ("corp.example", "mesh.internal corp.example", "")  # `meshctl run` writes the second


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    """``app`` and ``db`` on two hosts. The site's resolver has an address for every name outside .internal."""
    folder = tmp_path_factory.mktemp("outage")
    lab = Lab.up(2, folder / "lab")
    answer_all = dnssite.replies

    def replies(server, packet, *, tcp):
        if b"\x08internal\0" in packet:
            return [packet[:2] + b"\x81\x83" + packet[4:]]  # NXDOMAIN
        return answer_all(server, packet, tcp=tcp)

    try:
        with dnssite.site_on(lab), pytest.MonkeyPatch.context() as patch:
            patch.setattr(dnssite, "replies", replies)
            host, peer = lab.hosts
            dnssite.use_resolv_conf(host, f"search corp.example\nnameserver {FIRST}\n", until=FIRST)
            for network in ("blue", "red"):
                peer.json("network", "create", network)
                host.wait_network(network)
            app = lab.container("app")
            peer.json("attach", "red", "--netns", lab.container("red"), "--name", "elsewhere")
            peer.json("attach", "blue", "--netns", lab.container("db"), "--name", "db", "--alias", "postgres")
            host.json("attach", "blue", "--netns", app, "--name", "app")
            stopped = lab.container("stopped")
            host.json("attach", "blue", "--netns", stopped, "--name", "stopped")
            host.json("detach", "blue", "--netns", stopped)
            host.json("service", "create", "blue", "api", "--select", "app=api", "--port", "80")
            host.json("dns", "add", "printer", "192.0.2.99")
            # Beyond the kernel's rate limit for ICMP errors, each refused lookup would wait for its timeout.
            assert host.run("sysctl", "-w", "net.ipv4.icmp_ratemask=0").returncode == 0
            ready = SimpleNamespace(lab=lab, host=host, app=app, folder=folder)
            wait_answering(ready)
            host.wait_in_sync()  # the daemon answers for a new name before it has written it to the kernel
            yield ready
    finally:
        lab.down()


def wait_answering(world):
    def answers():
        return ask(world.app, "printer", timeout=1) == ["192.0.2.99"]

    wait_for("meshd answers", 60, answers)


def ended(world):
    listed = world.host.run("nft", "list", "set", "inet", "meshd_names", "m_alive")
    return "elements" not in listed.stdout


def has_list(world):
    return "m_blocked" in world.host.run("nft", "list", "ruleset").stdout


def getent(world, name, search):
    """Return the address that glibc finds in ``app`` with this search list, or ""."""
    resolv_conf = world.folder / "resolv.conf"
    resolv_conf.write_text(f"nameserver {FIRST}\nsearch {search or '.'}\n")
    script = 'mount --bind "$0" /etc/resolv.conf && exec getent -s dns ahostsv4 "$1"'
    inside = ("nsenter", f"--net=/run/netns/{world.app}", "unshare", "--mount", "--propagation=private")
    done = subprocess.run(
        [*inside, "sh", "-c", script, resolv_conf, name],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert not done.stderr
    return "".join(done.stdout.split()[:1])


def assert_only_outside_names_resolve(world):
    wait_for("the redirect ends", 60, lambda: ended(world))
    for search in SEARCH_LISTS:
        found = {name: getent(world, name, search) for name in CLUSTER_NAMES}
        with promise("a cluster name does not lead outside"):
            assert found == dict.fromkeys(CLUSTER_NAMES, ""), search
        found = {name: getent(world, name, search) for name in OUTSIDE_NAMES}
        assert found == dict.fromkeys(OUTSIDE_NAMES, OUTSIDE), search


@contextmanager
def down(world, how):
    host = world.host
    try:
        if how == "hang":
            os.kill(host.pid, signal.SIGSTOP)
        else:
            getattr(host, how)()
        yield
    finally:
        if host.alive:
            os.kill(host.pid, signal.SIGCONT)
        else:
            host.start()
        wait_answering(world)


@pytest.mark.parametrize("how", long_except(("stop", "kill", "hang"), "stop", "kill"))
def test_cluster_names_fail_and_other_names_resolve(world, how):
    with down(world, how):
        assert how != "stop" or ended(world), "a clean stop ends the redirect at once"
        assert_only_outside_names_resolve(world)
    assert getent(world, "db", "corp.example").startswith("10.")


@pytest.mark.long
def test_names_fail_after_a_stop_on_systemds_socket(world):
    listen = functools.partial(bind, Address(NAME_SERVERS[0], NAME_PORT), socket.SOCK_DGRAM)
    with down(world, "stop"), dnssite.within(world.host.ns, listen) as passed:
        world.host.start(None, Manager(sockets={"dns": passed}))
        wait_answering(world)
        world.host.stop()
        assert_only_outside_names_resolve(world)


def test_a_host_that_leaves_keeps_no_list(world):
    assert has_list(world)
    world.host.json("leave", "--yes")
    wait_for("the daemon exits", 60, lambda: not world.host.alive)
    assert "meshd_names" not in world.host.run("nft", "list", "tables").stdout
