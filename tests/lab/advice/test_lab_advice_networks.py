"""The advice of the alarms about networks, endpoints, published ports and LAN bridges."""

import re
import shlex
from contextlib import closing

import pytest

from meshctl.client import Client
from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from tests.lab.labtools import reinstall
from tests.support.advice import ends, flows, printed, reattach, recreate_as_advised, run
from tests.support.lab_lan import YARD
from tests.support.sockets import Server, ask

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def answers(host, port, name):
    """Wait until the server ``name`` answers the LAN on a port of the host."""
    wait_for(f"{name} answers on port {port}", 60, lambda: ask(host.lab.lan, host.address, port)[0] == name)


def create_twice(operator, *options):
    """Create red on host1 and green on host2, each while the other host is off, and run a container on each."""
    hosts, containers = operator.hosts(2), []
    for host in hosts:
        host.stop()
    for host, name in zip(hosts, ("red", "green"), strict=True):
        host.start()
        host.json("network", "create", name, *options)
        containers.append(operator.attach(host, f"on-{name}", network=name))
        host.stop()
    for host in hosts:
        host.start()
    return *hosts, *containers


@pytest.mark.remedy("rival-networks")
def test_one_of_two_networks_with_the_same_subnet_is_recreated(operator):
    one, two, red, green = create_twice(operator, "--subnet", "10.2.0.0/24", "--vni", "5000")
    advice = printed(two, "conflicting networks .* for one network of each pair, (.*)")
    recreate_as_advised(two, advice.replace("NAME", "green"))
    for host in (one, two):
        ends(host)
    flows(reattach(green, network="green"), operator.attach(one, "web", network="green"))
    flows(red, operator.attach(two, "db", network="red"))


@pytest.mark.remedy("rival-lan-networks")
def test_two_networks_with_the_same_lan_addresses_are_merged(operator):
    one, two, red, green = create_twice(operator, *YARD, "--parent", "eth0")
    printed(two, "allocate the same addresses: .* move the containers .* then remove the empty network")
    moved = reattach(green, network="red")
    run(two, "meshctl network rm green")
    for host in (one, two):
        ends(host)
    assert moved.v4 != red.v4
    flows(moved, red)


@pytest.mark.remedy("no-bridge")
def test_the_default_bridge_is_created_once_the_pool_has_a_free_range(operator):
    (host,) = operator.hosts(1)
    host.kill()
    reinstall(host)
    host.configure(pools={"v4": ["192.0.2.0/24"]})
    host.start()
    command = printed(host, r"no network bridge .* add a free range to \[pools\] v4 .* then: (.*)")
    host.configure(pools={"v4": ["192.0.2.0/24", "10.8.0.0/16"]})
    run(host, command)
    ends(host)
    flows(*(operator.attach(host, name, network="bridge") for name in ("web", "db")))


@pytest.mark.remedy("no-bridge")
def test_the_default_bridge_is_created_once_the_disk_has_space(operator):
    (host,) = operator.hosts(1)
    host.kill()
    reinstall(host)
    host.configure(pools={"v4": ["192.0.2.0/24"]})  # puts off the creation until the disk is full
    run(host, "mount -t tmpfs -o size=100m,mode=700,uid=$(stat -c %u /var/lib/meshd) disk /var/lib/meshd")
    host.start()
    host.run("sh", "-c", "head -c 101M /dev/zero >/var/lib/meshd/ballast")
    # Fill the journal's last block, with records that are no larger than the default bridge's.
    creations = (
        ("network", "create", f"n{n}", "-d", "bridge", "--subnet", f"10.9.{n}.0/24") for n in range(100)
    )
    assert any(host.meshctl(*each).returncode for each in creations)
    host.configure(pools={"v4": ["10.8.0.0/16"]})
    run(host, "systemctl restart meshd")
    folder = printed(host, r"no network bridge .* free space on, or repair, the file system of (\S+)")
    run(host, f"rm {folder}/ballast")
    ends(host, "no network bridge|No space left")
    flows(*(operator.attach(host, name, network="bridge") for name in ("web", "db")))


@pytest.mark.remedy("shadowed-sockets")
@pytest.mark.parametrize("moved", ["service", "endpoint"])
def test_a_service_behind_a_published_port_gets_its_traffic(operator, moved):
    (host,) = operator.hosts(1)
    web = operator.attach(host, "web", "--publish", "8080:8000")
    with closing(Server(host.ns, "local", 8080)):
        command = printed(
            host, r"take the traffic of .* \(find it with (.*)\), or reattach .* without that --publish"
        )
        assert re.search(r":8080 .*users:\(\(", run(host, command))
        answers(host, 8080, "web")
        if moved == "endpoint":
            reattach(web)
            ends(host)
            answers(host, 8080, "local")
            return
    with closing(Server(host.ns, "local", 8081)):
        ends(host)
        answers(host, 8081, "local")
        answers(host, 8080, "web")


@pytest.mark.remedy("service-port-taken")
@pytest.mark.parametrize("port", [8080, 8081], ids=["port freed", "another port"])
def test_a_service_whose_port_is_taken_on_one_host_becomes_reachable_there(operator, port):
    one, two = operator.hosts(2)
    operator.attach(one, "web")
    two.stop()
    with closing(Server(two.ns, "local", 8080)):
        run(one, "meshctl service create blue web --port 80:8000 --publish 8080:80")
        two.start()
        command = printed(two, "cannot publish port 8080/tcp .* free the port, or .* another one; see: (.*)")
        assert "8080" in run(two, command)
        answers(two, 8080, "local")
        if port != 8080:
            run(two, f"meshctl service update web --publish {port}:80")
            ends(two)
    ends(two)
    answers(two, port, "web")


@pytest.mark.remedy("broken-endpoint")
@pytest.mark.parametrize(
    "fault", ["link set eth0 down", "address flush eth0", "link set eth0 address 2:0:0:0:0:1"]
)
@pytest.mark.parametrize("way", ["restart", "trace"])
def test_a_container_that_broke_its_interface_is_repaired(operator, fault, way):
    (host,) = operator.hosts(1)
    web, db = operator.attach(host, "web"), operator.attach(host, "db")
    wires.ip("-n", db.ns, *fault.split())
    host.get("doctor")  # checks all endpoints at once
    printed(host, "db's interface eth0 .* restart the container, or run meshctl trace to it")
    if way == "restart":
        db = reattach(db)
    else:
        output = host.meshctl("trace", "web", "db").stdout
        command = re.search("in db's network namespace on host1.*?: (.*)", output)[1]
        run(host, f"ip netns exec {db.ns} sh -c {shlex.quote(command)}")
    flows(web, db)
    ends(host)


@pytest.mark.remedy("kernel-fight")
def test_a_restart_repairs_an_entry_that_another_program_kept_deleting(operator):
    one, two = operator.hosts(2)
    web, db = operator.attach(one, "web"), operator.attach(two, "db")

    def left_alone():
        one.run("bridge", "fdb", "del", db.mac, "dev", f"mv{db.devices}", "self")
        return "keeps changing" in str(one.status()["health"]) and not ping(web.ns, db.v4).received

    wait_for("meshd stops repairing the entry", 60, left_alone)
    run(one, printed(one, "keeps changing .* stop that program .* to repair them at once: (.*)"))
    assert ping(web.ns, db.v4).received
    ends(one)


def plug_in(host):
    """Give a host a second NIC, whose other end has the address 10.9.0.2."""
    wires.batch(host.lab.lan, [
        f"link add wall up type veth peer name card netns {host.ns}",
        "address add 10.9.0.2/24 dev wall", "address add fd09::2/64 dev wall nodad",
    ])  # fmt: skip
    run(
        host,
        "ip link set card up; ip address add 10.9.0.1/24 dev card; ip address add fd09::1/64 dev card nodad",
    )


def reaches_wall(host):
    for address in ("10.9.0.2", "fd09::2"):
        wait_for(f"{address} answers", 60, lambda ip=address: ping(host.ns, ip).received > 0)


@pytest.fixture
def bridged(operator):
    """A host with the empty bridge br0, and a spare NIC."""
    (host,) = operator.hosts(1)
    plug_in(host)
    run(host, "meshctl bridge create br0")
    return host


@pytest.mark.remedy("bridge-port")
def test_a_port_that_is_moved_or_unplugged_returns_to_its_bridge_or_is_removed(bridged):
    run(bridged, "meshctl bridge port add br0 card; meshctl bridge confirm")
    run(bridged, "ip link add other type bridge; ip link set card master other")
    run(bridged, printed(bridged, "another program moved it to other; stop that program, then: (.*)"))
    ends(bridged)
    reaches_wall(bridged)
    missing = "card, a port of bridge br0, does not exist on this host; plug it in, or run: (.*)"
    run(bridged, "ip link del card")
    printed(bridged, missing)
    plug_in(bridged)
    ends(bridged)
    reaches_wall(bridged)
    run(bridged, "ip link del card")
    run(bridged, printed(bridged, missing))
    ends(bridged)


@pytest.mark.remedy("bridge-revert")
def test_an_address_that_a_rollback_could_not_restore_is_added_by_hand(bridged):
    switch = "sysctl -w net.ipv6.conf.card.disable_ipv6="
    run(bridged, f"meshctl bridge port add br0 card --confirm-within 15s; {switch}1")
    command = printed(bridged, "not fully restored: .*fd09::1.* add the missing addresses .* warning: (.*)")
    run(bridged, f"{switch}0; ip address add fd09::1/64 dev card nodad; {command}")
    ends(bridged)
    reaches_wall(bridged)


def fill_last_page(host):
    """Add names of suitable lengths, until the journal's last page has no room for any record."""
    client = Client(str(host.socket))

    def add(number, padding):
        client.post("dns", body={"name": f"n{number}{'x' * padding}", "address": "10.9.0.9"})
        return int(run(host, "stat -c %s /var/lib/meshd/journal"))

    first, size = add(100, 0), add(101, 0)
    shortest = size - first
    for number in range(102, 200):
        if (room := -size % 4096) < 32:
            return
        size = add(number, min(max(room - 16, 0) % shortest, 25))
    pytest.fail("the journal's last page could not be filled")


@pytest.mark.remedy("bridge-revert")
def test_a_rollback_finishes_once_the_disk_has_space(bridged):
    bridged.stop()
    run(bridged, "cp -a /var/lib/meshd /run/disk; mount -t tmpfs -o size=4m disk /var/lib/meshd")
    run(bridged, "cp -aT /run/disk /var/lib/meshd; systemctl start meshd")
    run(bridged, "meshctl bridge port add br0 card --confirm-within 40s")
    fill_last_page(bridged)
    bridged.run("sh", "-c", "head -c 4m /dev/zero >/var/lib/meshd/filler")
    printed(bridged, "cannot remove card from its bridge .*space.* fix that cause")
    run(bridged, "rm /var/lib/meshd/filler")
    ends(bridged)
    reaches_wall(bridged)
    assert "master" not in run(bridged, "ip link show card")
