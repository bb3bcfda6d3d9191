"""The advice of the alarms about lost, restored and copied state."""

import shutil
import time
from ipaddress import ip_address

import pytest

from meshctl.lab import daemon, wires
from meshctl.lab.host import wait_for
from meshd.core.swim.local_member import NEWCOMER_S
from tests.lab.labtools import lose_state, put_back, reinstall
from tests.support.advice import ends, flows, printed, reattach, recreate_as_advised, run

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

UNKNOWN = "no host has a record of"


def identity(host):
    return host.status()["host"]["id"]


def copy_disk(original, copy):
    copy.stop()
    reinstall(copy)
    shutil.copytree(original.dir / "state", copy.dir / "state", dirs_exist_ok=True)
    daemon.chown_to_daemon(copy.dir / "state")


def kill_and_forget(host, by):
    host.kill()
    wait_for(
        f"{host.name} is forgotten", 90, lambda: not by.meshctl("forget", host.name, "--fenced").returncode
    )


def pair(operator, count=2):
    """Run web on host1 and db on host2."""
    one, two, *_ = operator.hosts(count)
    web, db = operator.attach(one, "web"), operator.attach(two, "db")
    flows(web, db)
    return one, two, web, db


@pytest.mark.remedy("rolled-back", "adopting")
def test_a_host_that_lost_its_state_attaches_again_once_its_peer_is_started(operator):
    one, two, _, db = pair(operator)
    one.stop()
    two.kill()
    lose_state(two)
    two.start()
    printed(two, "its state was lost; wait .* start any that are off")
    printed(two, "is asking the other hosts .* start any host that is off")
    assert two.meshctl("attach", "bridge", "--netns", operator.lab.container("early")).returncode
    one.start()
    ends(two)
    flows(operator.attach(two, "new"), db)


@pytest.mark.remedy("adopted")
def test_adopted_networks_and_endpoints_get_their_names_back(operator):
    (host,) = operator.hosts(1)
    web, db = operator.attach(host, "web"), operator.attach(host, "db")
    host.kill()
    reinstall(host)
    host.start()
    command = printed(host, "run (meshctl network create NAME) with the original options and its --subnet")
    run(host, f"{command.replace('NAME', 'blue')} --subnet 10.1.0.0/24")
    ends(host, "networks adopted-")
    printed(host, "a container gets its name back when it is restarted")
    flows(reattach(web), reattach(db))
    ends(host)


@pytest.mark.remedy("unknown-networks")
def test_starting_a_host_that_knows_the_network_restores_it(operator):
    one, two, web, db = pair(operator)
    one.stop()
    two.kill()
    lose_state(two)
    two.start()
    printed(two, f"{UNKNOWN} .* start a host that knows these networks")
    one.start()
    ends(two)
    flows(web, db)
    flows(web, operator.attach(two, "new"))


@pytest.mark.remedy("unknown-networks")
def test_a_network_that_no_host_knows_is_recreated_after_its_containers_stop(operator):
    one, two, web, db = pair(operator)
    for host in (one, two):
        host.kill()
        lose_state(host)
    for host in (one, two):
        host.start()
    for host in (one, two):
        printed(host, f"{UNKNOWN} .* stop the containers and then recreate the networks")
    for each in (web, db):
        wires.ip("-n", each.ns, "link", "del", "eth0")
    run(one, "meshctl network create blue --subnet 10.1.0.0/24")
    two.wait_network("blue")
    flows(reattach(web), reattach(db))
    for host in (one, two):
        ends(host)


@pytest.mark.remedy("cut-off")
def test_containers_whose_network_was_removed_are_recreated(operator):
    one, two, web, db = pair(operator)
    kill_and_forget(two, one)
    run(one, "meshctl detach blue --endpoint web; meshctl network rm blue; meshctl network create green")
    reinstall(two)
    two.start()
    command = printed(two, "have lost their network, .* recreate them, then: (.*)")
    web, db = (reattach(each, network="green") for each in (web, db))
    run(two, command)
    flows(web, db)
    ends(two)


@pytest.mark.remedy("state-restored")
@pytest.mark.parametrize("anew", [False, True], ids=["same host", "new host"])
def test_a_host_whose_state_was_restored_goes_on_or_starts_anew(operator, anew):
    _, two, web, db = pair(operator)
    before = identity(two)
    two.kill()
    run(two, "find /var/lib/meshd -mindepth 1 -delete; systemctl start meshd")
    advice = (
        "to start as a new host instead .*?: (.*)" if anew else "then restart meshd to clear this warning"
    )
    command = printed(two, f"was replaced by the copy .* {advice}")
    run(two, command if anew else "systemctl restart meshd")
    ends(two)
    assert (identity(two) != before) == anew
    flows(web, db)
    flows(web, operator.attach(two, "new"))


@pytest.mark.remedy("forgotten")
def test_a_forgotten_host_joins_as_a_new_one_while_a_member_is_off(operator):
    one, two, web, db = pair(operator, 3)
    three, before = operator.lab.hosts[2], identity(two)
    kill_and_forget(two, one)
    three.stop()
    two.start()
    join = printed(
        two,
        r"\(waiting for: host3\); to join as a new host: stop meshd, remove its state_dir and "
        "the directory state in its run_dir, start meshd, and run (meshctl join TOKEN) with a new token",
    )
    run(two, "systemctl stop meshd; rm -r /var/lib/meshd /run/meshd/state; systemctl start meshd")
    run(two, join.replace("TOKEN", one.json("token")["token"]))
    assert identity(two) != before
    ends(two, "forgotten|asking the other hosts")
    flows(web, reattach(db))


@pytest.mark.remedy("cloned-image")
def test_a_host_that_was_booted_from_a_copied_disk_clears_its_warning(operator):
    one, two = operator.hosts(2)
    copy_disk(one, two)
    run(two, f"rm -f /etc/machine-id; echo {'2' * 32} >/etc/machine-id; systemctl start meshd")
    run(two, printed(two, "came from another machine: .* to clear this warning: (.*)"))
    ends(two, "another machine")
    two.wait_network("blue")
    flows(operator.attach(one, "web"), operator.attach(two, "db"))


@pytest.mark.remedy("cloned")
def test_the_copy_of_a_running_host_gets_its_own_identity(operator):
    one, two, copy = operator.hosts(3)
    before, port = identity(two), ("-n", operator.lab.lan, "link", "set", "p3")
    copy_disk(two, copy)
    wires.ip(*port, "nomaster")
    copy.start()
    time.sleep(NEWCOMER_S)  # a copy that meets the original sooner gives way by itself
    wires.ip(*port, "master", wires.LAN_BRIDGE)
    run(copy, printed(two, "another daemon with this host's identity .* on the host that is the copy: (.*)"))
    ends(two, "this host's identity")
    assert identity(two) == before != identity(copy)
    web = operator.attach(one, "web")
    flows(web, operator.attach(two, "db"))
    flows(web, operator.attach(copy, "cache"))


@pytest.mark.remedy("quarantine")
def test_an_address_that_was_granted_twice_is_usable_after_the_network_is_recreated(operator):
    one, two, three = hosts = operator.hosts(3)
    web = operator.attach(one, "web")
    address = ("--ip", str(ip_address(web.v4) + 1))  # it is in host1's block too
    three.stop()
    backup = operator.back_up(one)
    db = operator.attach(two, "db", *address)
    one.kill()
    two.stop()
    lose_state(one)
    put_back(backup, one.dir / "state")
    one.start()
    three.start()
    ns = operator.lab.container("twin")
    attach = ("attach", "blue", "--netns", ns, "--name", "twin", *address)
    wait_for("host1 grants the address again", 150, lambda: not three.meshctl(*attach).returncode)
    two.start()
    for host in hosts:
        advice = printed(host, "gave it to both .* to use them again, (.*)")
    ends(one, "a peer holds newer records")  # until then, host1 creates no network
    recreate_as_advised(one, advice)
    run(one, "systemctl restart meshd")  # the grants are still on its disk
    two.wait_network("blue")
    for host in hosts:
        ends(host)
    flows(reattach(web), reattach(db, *address))
