"""`meshctl ping` and `trace` name a cause that a daemon knows of, instead of blaming a firewall."""

import re

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.lab.advice.site import advised
from tests.lab.advice.tracecases import Case, follow, rule
from tests.lab.keytools import reinstall, set_up_anew
from tests.support.advice import NOTICED_S, all_is_well, new_site, printed, run

pytestmark = pytest.mark.long
BOTH_WAYS = (("host1", "ping host2"), ("host2", "ping host1"), ("host1", "web db"), ("host2", "db web"))


@pytest.fixture
def site(tmp_path):
    with new_site(tmp_path, 3) as made:
        yield made


def restart(host, **gossip):
    host.stop()
    host.configure(gossip=gossip)
    host.start()


def blames(site, host, arguments, cause):
    found = site.trace(arguments, on=host)
    assert re.search(cause, found["verdict"]), found
    return found


def test_a_wrong_advertised_address_is_named_on_both_hosts(site):
    two = site.lab.hosts[1]
    restart(two, advertise="192.0.2.33")
    printed(site.host, "host2 advertises 192.0.2.33")
    for host, arguments in BOTH_WAYS:
        found = blames(site, host, arguments, "^host2 advertises 192.0.2.33, .* comes from 192.0.2.2:")
    address, command = re.search('"(.*)", then: (.*)', advised(found, ", set [gossip] advertise = ")).groups()
    two.configure(gossip={"advertise": address})
    run(two, command)
    all_is_well(site)


def test_a_host_behind_a_closed_port_is_told_to_check_the_address_first(site):
    two = site.lab.hosts[1]
    block, unblock = rule("lan", "bridge", "forward", "ip daddr 192.0.2.2 tcp dport 7947 drop")
    restart(two, advertise="192.0.2.33")
    printed(site.host, "host2 advertises 192.0.2.33")
    site.run(block, check=True)
    found = blames(site, "host2", "ping host1", "^host2 advertises 192.0.2.33")
    advised(found, "if the other hosts can reach ")
    site.run(unblock, check=True)
    two.configure(gossip={"advertise": two.address})
    run(two, "meshctl reload")
    all_is_well(site)


def test_a_shared_address_is_named(site):
    _, two, three = site.lab.hosts
    restart(two, advertise=three.address)
    printed(site.host, "same address|host2 advertises")
    for host, arguments in BOTH_WAYS:
        found = blames(site, host, arguments, "^host2 and host3 both advertise 192.0.2.3")
    advised(found, "give each host its own address")
    restart(two, advertise=two.address)
    all_is_well(site)


def test_another_address_family_is_named(site):
    two = site.lab.hosts[1]
    restart(two, bind=wires.address(2, 6), seeds=[])
    printed(two, "which have IPv4 addresses")
    blames(site, "host1", "ping host2", "listens on another address")
    found = blames(site, "host2", "ping host1", "^host2 reports: this host has an IPv6 address")
    two.configure(gossip={"bind": two.address})
    run(two, found["remedy"].rpartition(": ")[2])
    all_is_well(site)


def test_another_gossip_port_is_no_fault(site):
    restart(site.lab.hosts[1], port=7950)
    all_is_well(site)
    assert all(site.trace(arguments, on=host)["ok"] for host, arguments in BOTH_WAYS)


@pytest.mark.parametrize("removal", ["expel host2", "forget host2 --fenced"])
def test_a_removed_host_is_named(site, removal):
    one, two, three = site.lab.hosts
    two.kill()
    printed(one, "failed: host2")
    one.json(*removal.split())
    three.kill()  # a forgotten host stops its daemon once all members have confirmed the removal
    two.start()
    printed(two, "expelled|forgotten")
    first = next(step for step in site.trace("ping host1", on="host2")["steps"] if step["state"] != "ok")
    assert re.search("expelled|forgotten", first["detail"]), first
    assert "meshctl join TOKEN" in first["remedy"]


def test_a_host_of_another_cluster_is_named_and_joins_again(site):
    one, two, _ = site.lab.hosts
    two.json("detach", "blue", "--netns", "/run/netns/" + site.enter["db"][-1])
    two.kill()
    reinstall(two)
    for path in (two.dir / "etc").iterdir():
        path.unlink()
    site.lab._write_config(two, "init")
    two.configure(gossip={"seeds": [one.address]})
    two.start()
    wait_for("the key is blamed", NOTICED_S, lambda: "ring key" in site.trace("ping host2")["verdict"])
    advised(site.trace("ping host2"), "if it shows another cluster or a key problem")
    assert " 1 host alive" in two.meshctl("status").stdout
    two.stop()
    set_up_anew(two, one.json("token")["token"])
    two.start()
    two.wait_network("blue")
    late = two.json("attach", "blue", "--netns", f"/run/netns/{site.lab.container('late')}")
    wait_for("traffic flows", NOTICED_S, lambda: site.flows(f"web {late['ips'][0].partition('/')[0]}"))


def test_a_switch_must_pass_vxlan_from_any_source_port(site):
    block, unblock = rule("lan", "bridge", "forward", "udp dport 4789 udp sport != 4789 drop")
    follow(site, Case(block, "trace web db", "UDP 4789", "VXLAN uses any source port", unblock, unblock))
