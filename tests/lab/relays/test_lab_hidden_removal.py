"""A host behind NAT is expelled, forgotten or reinstalled. host2 and host4, in two homes, have one address."""

import pytest

from meshctl.lab.host import wait_for
from tests.lab.keytools import set_up_anew, together
from tests.lab.sites import RESUMES_S, answers, member, reaches, sites, talk
from tests.support.advice import ends, printed, reattach, run
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture
def site(tmp_path):
    with sites(tmp_path) as made:
        yield made


@pytest.fixture
def blue(site):
    found = site.containers("blue")
    talk(*found)
    return found


def wait_failed(observer, host):
    wait_for(f"{host.name} has failed", RESUMES_S, lambda: member(observer, host)["state"] == "failed")


def accepts_vxlan(host, other):
    return other.address in run(host, "nft list set inet meshd m_members4")


def reinstall(site, host, through):
    host.stop()
    set_up_anew(host, through.json("token")["token"])
    host.start()
    site.lab.provide_wireguard(host)


def settled(*hosts):
    together(*hosts)
    for host in hosts:
        ends(host)
        host.wait_in_sync()


def rejoin(site, blue):
    """Make host4, which was removed, a new member, and restart its container."""
    server, *_, far = site.hosts
    reinstall(site, far, server)
    ends(far, "has no record of|lost or rolled back")
    talk(*blue[:3], reattach(blue[3]))
    for host in site.hosts:
        ends(host)


def test_an_expelled_host_is_cut_off_and_the_host_with_its_address_stays_although_it_was_off(site, blue):
    server, first, neighbour, far = site.hosts
    first.stop()
    wait_failed(server, first)
    server.json("expel", "host4", "--offline", first.name)
    first.start()
    talk(*blue[:3])
    settled(server, first, neighbour)
    with promise("a removed host reaches no endpoint"):
        assert not any(answers(each, blue[3]) for each in blue[:3])
    assert not accepts_vxlan(server, far)
    assert accepts_vxlan(neighbour, first)
    wait_for("host4 stops", RESUMES_S, lambda: not far.alive)
    assert "was expelled" in far.log.read_text()
    rejoin(site, blue)


def test_a_host_behind_nat_expels_its_neighbour_and_the_new_key_reaches_the_other_home(site, blue):
    server, first, neighbour, far = site.hosts
    neighbour.json("expel", "host2")
    settled(server, neighbour, far)
    talk(blue[0], *blue[2:])
    with promise("a removed host reaches no endpoint"):
        assert not any(answers(each, blue[1]) for each in (blue[0], *blue[2:]))
    assert not accepts_vxlan(neighbour, first)


def test_a_forgotten_host_gets_no_relay_and_says_why_when_it_returns(site, blue):
    server, first, neighbour, far = site.hosts
    with site.unplugged(far):
        far.kill()
        wait_failed(first, far)
        assert not any("replaced" in line for host in (server, first) for line in host.status()["health"])
        first.json("forget", "host4", "--fenced")
        settled(server, first, neighbour)
        talk(*blue[:3])
        assert not accepts_vxlan(server, far)
        assert accepts_vxlan(neighbour, first)
        wait_for("the relay is let go", RESUMES_S, lambda: not member(server, server)["relays_for"])
    far.begin()
    # The other home can never confirm that to it, so it does not stop by itself.
    printed(far, r"this host was forgotten, so this host allocates no addresses.*waiting for: host2, host3")
    with promise("a removed host reaches no endpoint"):
        assert not any(answers(each, blue[3]) for each in blue[:3])
    assert not accepts_vxlan(server, far)
    assert not member(server, server)["relays_for"]
    rejoin(site, blue)


@pytest.mark.remedy("replaced-hosts")
def test_a_reinstalled_host_replaces_only_its_own_former_identity(site, blue):
    server, first, neighbour, far = site.hosts
    former = far.status()["host"]["id"]
    first.stop()  # so two failed hosts have the new host's address
    reinstall(site, far, server)
    wait_failed(server, first)
    command = printed(
        server, "host4 at 192.168.1.2 has replaced [0-9a-f]+, which failed[^;]*; if no copy.*: (.*)"
    )
    assert command == f"meshctl forget {former[:8]} --fenced"
    run(server, command)
    first.start()
    talk(*blue)
    settled(*site.hosts)
    reaches(first, neighbour, "lan")
