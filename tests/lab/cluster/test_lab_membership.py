"""Hosts that come, leave, and do not belong."""

import itertools
from collections import Counter
from collections.abc import Iterator

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.labtools import Attached, no_ping_is_lost
from tests.support.safety import promise


@pytest.fixture
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Two hosts for a test that takes one of them away."""
    lab = Lab.up(2, tmp_path_factory.mktemp("membership") / "lab")
    yield lab
    lab.down()


def test_a_host_that_leaves_takes_its_rows_its_devices_and_its_endpoints_with_it(lab: Lab) -> None:
    first, second = lab.hosts
    first.json("network", "create", "blue", "--ipv6")
    second.wait_network("blue")
    made = []
    for number, host in enumerate((first, first, second)):
        ns = lab.container(f"c{number}")
        endpoint = host.json("attach", "blue", "--netns", f"/run/netns/{ns}", "--name", f"e{number}")
        made.append(Attached(host, ns, endpoint))
    for host in lab.hosts:
        host.wait_rows(*(one.mac for one in made))
    no_ping_is_lost(list(itertools.permutations(made, 2)))
    devices = made[0].devices
    owned = owners(first, "blue")["host2"]
    left = second.json("leave")
    assert {(each["network"], each["to"]) for each in left["handed_on"]} == {("blue", "host1")}
    assert left["unconfirmed"] == []
    assert owners(first, "blue") == {"host1": owners(first, "blue")["host1"]}
    assert owned > 0
    wait_for("host1 sees that host2 left", 25, lambda: states(lab) == {"host1": "alive", "host2": "left"})
    # host1 may never have compared notes with host2: then it deletes nothing before it was alone for a minute (ALONE_S)
    wait_for("host2's rows go", 90, lambda: made[2].mac not in first.rows())
    first.wait_in_sync()
    assert {e["name"] for e in first.get("endpoints")} == {"e0", "e1"}
    no_ping_is_lost([(made[0], made[1])])
    wait_for("host2's daemon ends", 25, lambda: not second.alive)
    assert devices not in second.run("ip", "-br", "link").stdout

    second.start()  # a host that left may come back
    for host in lab.hosts:
        host.wait_alive(2)
        host.wait_in_sync()


@pytest.mark.long
def test_a_cluster_forms_without_a_failed_conversation(lab2: Lab) -> None:
    wait_for(
        "both have the same state", 25, lambda: len({host.status()["digest"] for host in lab2.hosts}) == 1
    )
    for host in lab2.hosts:
        assert "failed" not in host.log.read_text()


@pytest.mark.long
def test_a_draining_host_takes_no_new_endpoint_also_after_a_restart_and_everybody_sees_it(lab2: Lab) -> None:
    first, second = lab2.hosts
    old, new = (f"/run/netns/{lab2.container(name)}" for name in ("old", "new"))
    kept = second.json("attach", "bridge", "--netns", old)
    assert second.json("drain") == {"draining": True, "endpoints": 1}
    wait_for(
        "host1 sees it",
        25,
        lambda: {m["name"]: m["draining"] for m in first.get("members")}["host2"] is True,
    )
    second.kill()
    second.start()
    assert second.status()["host"]["draining"]
    refused = second.meshctl("attach", "bridge", "--netns", new)
    assert refused.returncode == 1
    assert refused.stderr.splitlines() == [
        "error: this host is draining and takes no new endpoints",
        "hint: meshctl undrain",
    ]
    assert second.json("attach", "bridge", "--netns", old)["id"] == kept["id"]  # it is here already
    assert "draining" in first.meshctl("members").stdout
    assert second.json("drain") == {"draining": True, "endpoints": 1}
    assert second.json("undrain") == {"draining": False, "endpoints": 1}
    assert second.json("undrain") == {"draining": False, "endpoints": 1}
    for path in (old, new):
        second.json("attach", "bridge", "--netns", path)
        second.json("detach", "bridge", "--netns", path)
    wait_for("host1 sees it", 25, lambda: "draining" not in first.meshctl("members").stdout)


@pytest.mark.long
def test_a_forgotten_hosts_addresses_go_to_its_successor_and_it_ends_when_it_comes_back(lab: Lab) -> None:
    first, second = lab.hosts
    first.json("network", "create", "red")
    second.wait_network("red")
    ns = lab.container("forgotten")
    gone = second.json("attach", "red", "--netns", f"/run/netns/{ns}", "--name", "gone")
    first.wait_rows(gone["mac"], there=False)  # a network without an endpoint here has no rows
    refused = first.meshctl("forget", "host2", "--fenced")
    assert (refused.returncode, refused.stderr.splitlines()[0]) == (
        1,
        "error: host host2 is alive; nothing was changed",
    )
    second.kill()
    wait_for("host1 sees that host2 failed", 60, lambda: states(lab)["host2"] == "failed")
    assert "--fenced" in first.meshctl("forget", "host2").stderr
    address, heir = gone["ips"][0].partition("/")[0], f"/run/netns/{lab.container('heir')}"
    take_over = ("attach", "red", "--netns", heir, "--ip", address)
    with promise("no address is given twice"):
        assert "meshctl forget host2 --fenced" in first.meshctl(*take_over).stderr
    total = sum(owners(first, "red").values())  # free ones: the endpoint's is not among them yet
    said = first.json("forget", "host2", "--fenced")
    assert {each["to"] for each in said["blocks"]} == {"host1"}
    assert "bring host2 back" not in first.meshctl(*take_over).stderr
    first.json("detach", "red", "--netns", heir)
    # host1 may never have compared notes with host2: then it trusts what it knows after a minute alone (ALONE_S)
    wait_for("host1 has it all", 90, lambda: owners(first, "red") == {"host1": total + 1})
    assert first.get("endpoints") == []
    member = next(m for m in first.get("members") if m["name"] == "host2")
    assert (member["state"], member["forgotten"]) == ("left", True)

    second.begin()
    wait_for("host2 hears it, and ends", 60, lambda: not second.alive)
    assert "this host was forgotten on host1 at" in second.log.read_text()
    second.begin()
    wait_for("it ends at once from now on", 25, lambda: not second.alive)
    said_again = second.log.read_text().splitlines()[-2:]
    assert said_again[0].startswith("error: this host was forgotten on host1")
    assert said_again[0].endswith("nothing was started")
    first.wait_in_sync()

    for file in (second.dir / "state").iterdir():
        file.unlink()
    second.start()  # as a new host
    for host in lab.hosts:
        host.wait_alive(2)
        host.wait_in_sync()
    assert second.json("attach", "red", "--netns", f"/run/netns/{ns}", "--name", "new")["host"] == "host2"
    second.json("detach", "red", "--netns", f"/run/netns/{ns}")
    first.json("network", "rm", "red")


@pytest.mark.long
def test_a_network_made_by_a_host_that_was_alone_outlives_it(lab: Lab) -> None:
    first, second = lab.hosts
    second.kill()
    wait_for("host1 sees that host2 failed", 60, lambda: states(lab)["host2"] == "failed")
    first.json("network", "create", "lone")
    assert first.get("networks", "lone")["heirs"] == []
    second.start()
    second.wait_network("lone")
    wait_for(
        "host2 knows that it is the successor",
        60,
        lambda: second.get("networks", "lone")["heirs"] == ["host2"],
    )
    total = sum(owners(second, "lone").values())
    first.kill()
    wait_for(
        "host2 sees that host1 failed",
        60,
        lambda: {m["name"]: m["state"] for m in second.get("members")}["host1"] == "failed",
    )
    said = second.json("forget", "host1", "--fenced")
    assert {(each["network"], each["to"]) for each in said["blocks"]} == {("lone", "host2")}
    wait_for("host2 has it all", 90, lambda: owners(second, "lone") == {"host2": total})
    ns = lab.container("successor")
    assert second.json("attach", "lone", "--netns", f"/run/netns/{ns}")["host"] == "host2"


def owners(host: Host, network: str) -> dict[str, int]:
    """Count the free addresses of a network by their owner's name."""
    found: Counter[str] = Counter()
    for block in host.get("networks", network)["blocks"]:
        found[str(block["owner"])] += block["free"]
    return dict(found)


def test_a_host_with_another_clusters_key_is_never_seen(lab: Lab) -> None:
    first, second = lab.hosts
    second.kill()
    wait_for("host1 sees that host2 failed", 60, lambda: states(lab)["host2"] == "failed")
    keyring = second.dir / "etc" / "keyring"
    key_id, _, key = keyring.read_text().strip().partition(":")
    keyring.write_text(f"{key_id}:{key[::-1].lstrip('=')[:43]}=\n")
    for file in (second.dir / "state").iterdir():
        file.unlink()
    second.start()
    with promise("a host without the cluster's key is not admitted"):
        assert second.status()["cluster"]["alive"] == 1
        assert first.status()["cluster"]["alive"] == 1
        assert [m["name"] for m in second.get("members")] == ["host2"]


def states(lab: Lab) -> dict[str, str]:
    return {m["name"]: m["state"] for m in lab.hosts[0].get("members")}
