"""A host's state is damaged, moved away or put back to an older one while its containers run: nobody loses his network."""

import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshd.core.node.sync_status import ALONE_S
from meshd.system.agent.reconcile.schedule import DELETIONS_ASKED_S
from tests.lab.labtools import (
    STATE_FILES,
    Attached,
    lose_state,
    no_ping_is_lost,
    pings_between,
    put_back,
    undisturbed,
)
from tests.support.safety import promise

pytestmark = pytest.mark.long


def flip_a_byte(state: Path) -> None:
    data = bytearray((state / "journal").read_bytes())
    data[len(data) // 2] ^= 1
    (state / "journal").write_bytes(data)


def spoil_the_identity(state: Path) -> None:
    (state / "identity").write_bytes(b"." + (state / "identity").read_bytes()[1:])


def move_away(state: Path) -> None:
    for name in STATE_FILES:
        (state / name).unlink(missing_ok=True)


@pytest.fixture
def lab(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Lab]:
    lab = Lab.up(request.param, tmp_path / "lab")
    yield lab
    lab.down()


def attached(lab: Lab, host: Host, network: str, name: str, *flags: str) -> Attached:
    ns = lab.container(name)
    return Attached(
        host, ns, host.json("attach", network, "--netns", f"/run/netns/{ns}", "--name", name, *flags)
    )


def web_and_db(lab: Lab) -> list[Attached]:
    """Attach one to a new overlay on each of two hosts, and wait until both hosts have their rows."""
    host, peer = lab.hosts
    host.json("network", "create", "blue")
    peer.wait_network("blue")
    pair = [attached(lab, host, "blue", "web"), attached(lab, peer, "blue", "db")]
    for each in lab.hosts:
        each.wait_rows(*(one.mac for one in pair))
    return pair


@pytest.mark.parametrize("lab", [1], indirect=True)
@pytest.mark.parametrize("harm", [flip_a_byte, spoil_the_identity])
def test_a_host_alone_keeps_networks_endpoints_and_published_ports(
    lab: Lab, harm: Callable[[Path], None]
) -> None:
    (host,) = lab.hosts
    host.json("network", "create", "blue")
    backup = shutil.copytree(host.dir / "state", lab.dir / "backup")
    both = [attached(lab, host, "blue", name) for name in ("web", "db")]
    local = attached(lab, host, "bridge", "local", "--publish", "8080:80")
    before = host.get("endpoints")
    with undisturbed(lab.hosts, *both):
        host.kill()
        harm(host.dir / "state")
        host.start()
        assert host.get("endpoints") == before
        assert "nothing was lost" in " ".join(host.status()["health"])
        host.wait_in_sync()
        host.kill()
        move_away(host.dir / "state")
        put_back(backup, host.dir / "state")  # an operator's, from before all this
        host.start()
        assert host.get("endpoints") == before
        host.wait_in_sync()
    host.json("detach", "bridge", "--endpoint", local.endpoint["id"])


@pytest.mark.parametrize("lab", [2], indirect=True)
def test_an_empty_state_dir_costs_no_packet_and_not_the_rotated_key(lab: Lab) -> None:
    host, _ = lab.hosts
    pair = web_and_db(lab)
    host.json("key", "rotate")
    before = host.status()["host"]["id"], host.get("endpoints"), {key["id"] for key in host.get("keys")}
    with undisturbed(lab.hosts, *pair):
        host.kill()
        for file in (host.dir / "state").iterdir():
            file.unlink()
        host.start()
        assert {key["id"] for key in host.get("keys")} == before[2]
        host.wait_alive(2)
        host.wait_in_sync()
    assert (host.status()["host"]["id"], host.get("endpoints")) == before[:2]
    assert "it was empty; nothing was lost" in " ".join(host.status()["health"])


@pytest.mark.parametrize("lab", [2], indirect=True)
def test_without_any_copy_a_host_takes_over_what_its_peers_and_its_kernel_tell_of(lab: Lab) -> None:
    """As on the first start after an upgrade from a version that kept no second copy."""
    host, _ = lab.hosts
    pair = web_and_db(lab)
    gone = attached(lab, host, "blue", "gone")
    with pings_between(*pair):
        host.kill()
        lose_state(host)
        wires.ip("netns", "del", gone.ns)
        host.start()
        wait_for(
            "web is taken over, and gone released", 60,
            lambda: [e["name"] for e in host.get("endpoints", host="host1")] == ["web"]
            and host.get("endpoints", host="host1")[0]["runtime"] == "unknown",
        )  # fmt: skip
        host.wait_in_sync()
    host.json("detach", "blue", "--endpoint", "web")


def fetched(host: Host, address: str, port: int) -> str:
    """What a port says to a connection from the host."""
    ask = f"import socket; print(socket.create_connection(({address!r}, {port}), 5).recv(9).decode())"
    return host.run(sys.executable, "-c", ask).stdout.strip()


SERVE = """
import socket
server = socket.create_server(("", 80))
print(flush=True)
for _ in range(99):
    server.accept()[0].sendall(b"hello")
"""


@contextmanager
def serving(where: Attached) -> Iterator[None]:
    """Say hello at port 80 of a container."""
    argv = ["ip", "netns", "exec", where.ns, sys.executable, "-c", SERVE]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            server.stdout.readline()
            yield
        finally:
            server.kill()


def addressed(host: Host) -> dict[str, tuple[object, ...]]:
    """What must outlive the records, by the device name of each endpoint of a host."""
    endpoints = host.get("endpoints", host=host.name)
    return {e["id"][:8]: (e["mac"], e["ips"], sorted(e["published"]), e["ifname"]) for e in endpoints}


def health(host: Host) -> str:
    return " ".join(host.status()["health"])


@pytest.mark.parametrize("lab", [1], indirect=True)
@pytest.mark.parametrize("watched_s", [0, ALONE_S + 10])
def test_without_any_copy_a_host_alone_writes_networks_and_endpoints_anew_from_its_kernel(
    lab: Lab, watched_s: float
) -> None:
    """First there is no state at all, then a backup from before the networks is restored."""
    (host,) = lab.hosts
    backup = shutil.copytree(host.dir / "state", lab.dir / "backup")
    blue = ("network", "create", "blue", "--subnet", "10.1.0.0/24", "--ipv6", "--host-access")
    host.json(*blue)
    web = attached(lab, host, "blue", "web", "--publish", "8080:80", "--publish", "127.0.0.1:8081:80")
    db, one, two = (attached(lab, host, *each) for each in (("blue", "db"), ("bridge", "a"), ("bridge", "b")))
    before = addressed(host)
    with serving(web), undisturbed(lab.hosts, web, db), pings_between(one, two):
        for restored in (None, backup):
            host.kill()
            lose_state(host)
            if restored:
                put_back(restored, host.dir / "state")
            host.start()
            assert addressed(host) == before
            assert f"adopted-{web.endpoint['id'][:8]}" in health(host)
            assert host.get("endpoints", network="bridge")
            host.wait_in_sync()  # nothing is stale, so nothing waits to be deleted
            time.sleep(watched_s)
            assert fetched(host, host.address, 8080) == fetched(host, "127.0.0.1", 8081) == "hello"
        refused = host.meshctl("attach", "blue", "--netns", one.path, "--ifname", "eth1")
        assert "(10.1.0.0/24), whose name was lost: to restore" in refused.stderr
        host.json(*blue)
        new = attached(lab, host, "blue", "new")
        with promise("no address is given twice"):
            assert len({web.v4, db.v4, new.v4}) == 3
        no_ping_is_lost([(new, web)])
    wires.ip("netns", "del", web.ns)
    attached(lab, host, "blue", "next", "--publish", "8080:80")
    assert web.endpoint["id"][:8] not in addressed(host)


@pytest.mark.parametrize("lab", [2], indirect=True)
def test_without_any_copy_an_older_state_costs_no_packet_and_only_what_no_peer_knows_loses_its_name(
    lab: Lab,
) -> None:
    host, _ = lab.hosts
    host.json("network", "create", "blue")
    web, old = (
        attached(lab, host, "blue", "web"),
        attached(lab, host, "bridge", "old", "--publish", "8080:80"),
    )
    backup = shutil.copytree(host.dir / "state", lab.dir / "backup")
    host.json("detach", "bridge", "--endpoint", "old")
    db, one = attached(lab, host, "blue", "db"), attached(lab, host, "bridge", "one")
    two = attached(lab, host, "bridge", "two", "--publish", "8080:80")
    before = addressed(host)
    with serving(two), undisturbed([host], web, db), pings_between(one, two):
        host.kill()
        lose_state(host)
        put_back(backup, host.dir / "state")
        host.start()
        wait_for("all is taken over", 60, lambda: addressed(host) == before and "first" not in health(host))
        host.wait_in_sync()
        assert fetched(host, host.address, 8080) == "hello"
    adopted = {f"adopted-{each.endpoint['id'][:8]}" for each in (one, two)}
    assert {e["name"] for e in host.get("endpoints")} == {"web", "db", *adopted}
    assert old.endpoint["id"][:8] not in before


@pytest.mark.parametrize("lab", [2], indirect=True)
def test_a_host_with_a_new_identity_takes_over_the_containers_of_its_old_one(lab: Lab) -> None:
    host, peer = lab.hosts
    pair = web_and_db(lab)
    with pings_between(*pair):
        host.kill()
        lose_state(host)
        (host.dir / "state" / "identity").unlink()
        host.configure(gossip={"seeds": [peer.address]})
        host.start()
        wait_for(
            "web is taken over, and the old host forgotten", 60,
            lambda: {e["name"]: e["state"] for e in peer.get("endpoints")} == {"web": "up", "db": "up"}
            and [m["state"] for m in peer.get("members") if m["state"] != "left"] == ["alive", "alive"]
            and not health(host),
        )  # fmt: skip
        for each in lab.hosts:
            each.wait_in_sync()
    host.json("detach", "blue", "--endpoint", "web")


@pytest.mark.parametrize("lab", [2], indirect=True)
def test_a_network_that_all_hosts_have_lost_keeps_its_devices_until_its_containers_end(lab: Lab) -> None:
    host, peer = lab.hosts
    host.json("network", "create", "blue")
    peer.wait_network("blue")
    web, db = attached(lab, host, "blue", "web", "--publish", "8080:80"), attached(lab, peer, "blue", "db")
    for each in lab.hosts:
        each.wait_rows(web.mac, db.mac)
    with serving(web), undisturbed(lab.hosts, web, db):
        for each in lab.hosts:
            each.kill()
            lose_state(each)
        for each in lab.hosts:
            each.start()
        for each in lab.hosts:
            wait_for("status says so", 60, lambda h=each: "no host has a record of" in health(h))
        time.sleep(3 * DELETIONS_ASKED_S)
        assert [each.get("diff")["stale"] for each in lab.hosts] == [[], []]
        assert fetched(host, host.address, 8080) == "hello"
    wires.ip("netns", "del", web.ns)
    wait_for("the network goes", 60, lambda: "no host has a record of" not in health(host))
    host.wait_in_sync()


@pytest.mark.parametrize("lab", [1], indirect=True)
def test_a_container_on_the_lan_that_a_backup_lacks_is_adopted(lab: Lab) -> None:
    (host,) = lab.hosts
    subnet = ("--subnet", "10.7.0.0/24", "--ip-range", "10.7.0.0/24", "--opt", "check-subnet=no")
    host.json("network", "create", "lan", "-d", "macvlan", "--parent", "eth0", *subnet)
    one = attached(lab, host, "lan", "one")
    backup = shutil.copytree(host.dir / "state", lab.dir / "backup")
    two = attached(lab, host, "lan", "two")
    before = addressed(host)
    with pings_between(one, two):
        host.kill()
        lose_state(host)
        put_back(backup, host.dir / "state")
        host.start()
        assert addressed(host) == before
        host.wait_in_sync()
    host.json("detach", "lan", "--endpoint", two.endpoint["id"])
