"""podman 4 with its CNI backend."""

import json
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from tests.lab import dnssite
from tests.real.rigs.realtools import NAME, Image, Place, Podman

NETWORK = "pink"


@pytest.fixture(scope="module")
def podman(lab: Lab, image: Image) -> Iterator[Podman]:
    host = lab.hosts[0]
    host.json("network", "create", NETWORK)
    lab.hosts[1].wait_network(NETWORK)
    with (
        tempfile.TemporaryDirectory(prefix="podman-") as folder,  # podman takes 50 characters at most
        Place(host, Path(folder), NETWORK) as place,
    ):
        yield Podman(place, image)


@pytest.fixture(scope="module")
def peer(lab: Lab, podman: Podman) -> Iterator[dict[str, Any]]:
    host, ns = lab.hosts[1], lab.container("podpeer")
    yield {
        "ns": ns,
        "lab_host": host,
        **host.json("attach", NETWORK, "--netns", f"/run/netns/{ns}", "--name", "peer"),
    }
    host.json("detach", NETWORK, "--netns", f"/run/netns/{ns}")


def v4(endpoint: dict[str, Any]) -> str:
    return str(endpoint["ips"][0]).partition("/")[0]


@pytest.mark.conforms("podman", "run")
@pytest.mark.conforms("podman", "end")
@pytest.mark.long
def test_podman_run_reaches_another_host_and_leaves_nothing(podman: Podman, peer: dict[str, Any]) -> None:
    done = podman.run(
        "run", "--rm", "--network", NETWORK, "--name", "web", NAME,
        "/bin/ping", "-c", "3", "-i", "0.1", "-W", "2", v4(peer),
    )  # fmt: skip
    assert " 0% packet loss" in done.stdout
    podman.place.wait_no_endpoints(NETWORK)


@pytest.mark.long
def test_a_full_name_leads_outside_only_if_podman_has_taken_meshds_search_list(lab, podman, peer):
    def address(container, name):
        done = podman.run("exec", container, "busybox", "nslookup", "-type=a", name, check=False)
        return re.findall(r"Name:.*\nAddress: (\S+)", done.stdout)

    host = podman.place.host
    before = host.run("cat", "/etc/resolv.conf").stdout
    outside = [dnssite.ANSWERS[dnssite.FIRST]]
    text = f"search corp.example\nnameserver {dnssite.FIRST}\n"
    copy = podman.place.folder / "resolv.conf"
    copy.write_text(text)
    start = ("run", "-d", "--network", NETWORK)
    with dnssite.site_on(lab):
        dnssite.use_resolv_conf(host, text, until=dnssite.FIRST)
        podman.place.run(
            "mount", "--bind", str(copy), "/etc/resolv.conf"
        )  # podman has its own mount namespace
        try:
            podman.run(*start, "--name", "own", "--dns-search", "corp.example", NAME)
            podman.run(*start, "--name", "app", NAME)
            assert (
                "search mesh.internal corp.example"
                in podman.run("exec", "app", "cat", "/etc/resolv.conf").stdout
            )
            wait_for(
                "the full name leads outside", 30, lambda: address("app", "peer.corp.example.") == outside
            )
            assert v4(peer) in podman.run("exec", "app", "ping", "-c", "1", "peer").stdout
            assert address("own", "peer.corp.example.") == [v4(peer)]
        finally:
            podman.run("rm", "-f", "-t", "0", "own", "app", check=False)
            podman.place.run("umount", "/etc/resolv.conf")
            dnssite.use_resolv_conf(host, before, until=before.split()[-1])


@pytest.mark.long
@pytest.mark.conforms("podman", "names")
@pytest.mark.parametrize("second", ["den --internal", "six --subnet fd66::/64"], indirect=True)
def test_containers_find_each_other_by_name(podman: Podman, peer: dict[str, Any], second: str) -> None:
    """Of a network that does not lead to the site's resolvers podman is told of meshd's own."""
    other = podman.place.host
    for network, name in ((NETWORK, "web"), (second, "inner")):
        podman.run("run", "-d", "--network", network, "--name", name, "--network-alias", f"{name}2", NAME)
        try:
            for each in (name, f"{name}2"):
                wait_for(
                    f"{each} answers",
                    20,
                    lambda network=network, each=each: podman.run(
                        "run", "--rm", "--network", network, NAME, "/bin/ping", "-c", "1", "-W", "2", each, check=False
                    ).returncode == 0,
                )  # fmt: skip
        finally:
            podman.run("rm", "-f", "-t", "0", name)
    podman.run("run", "--rm", "--network", NETWORK, NAME, "/bin/ping", "-c", "1", "-W", "2", "peer")
    assert other.get("endpoints", network=second) == []


@pytest.mark.long
@pytest.mark.conforms("podman", "address, MAC, alias, port")
def test_podmans_flags_reach_the_endpoint_and_networks_come_and_go(
    podman: Podman, peer: dict[str, Any]
) -> None:
    subnet = podman.place.host.get("networks", NETWORK)["subnets"][0]
    ip = subnet.rsplit(".", 1)[0] + ".77"
    podman.run(
        "run", "-d", "--network", NETWORK, "--name", "db", "--ip", ip, "--mac-address", "02:00:00:00:00:77",
        "--network-alias", "data", "-p", "8095:80", NAME, "/bin/sleep", "600",
    )  # fmt: skip
    try:
        (endpoint,) = podman.place.endpoints(NETWORK)
        assert (endpoint["name"], v4(endpoint), endpoint["mac"]) == ("db", ip, "02:00:00:00:00:77")
        assert "data" in endpoint["aliases"]
        assert endpoint["published"] == ["8095:80/tcp"]
        assert json.loads(podman.run("inspect", "db").stdout)[0]["Id"] == endpoint["runtime_id"]
        peer["lab_host"].wait_rows(endpoint["mac"])
        assert ping(peer["ns"], ip).lost == 0
    finally:
        podman.run("rm", "-f", "-t", "0", "db")
    podman.place.wait_no_endpoints(NETWORK)


@pytest.fixture(params=["second"])
def second(podman: Podman, request: pytest.FixtureRequest) -> Iterator[str]:
    """Another network, with a configuration of its own: its name and flags."""
    place, (name, *flags) = podman.place, request.param.split()
    place.host.json("network", "create", name, *flags)
    path = place.folder / "net.d" / "20-second.conflist"
    first = json.loads((place.folder / "net.d" / "10-meshd.conflist").read_text())
    path.write_text(json.dumps({**first, "name": name}))
    yield name
    path.unlink()
    place.wait_no_endpoints(name)
    place.host.json("network", "rm", name)


def fetched(podman: Podman, port: int) -> str:
    """What somebody on the host gets from a published port."""
    return podman.place.run(
        "wget", "-q", "-O", "-", "-T", "5", "-t", "1", f"http://127.0.0.1:{port}/word"
    ).stdout


SERVE = ("/bin/sh", "-c", "echo served > /tmp/word; exec /bin/busybox httpd -f -p 80 -h /tmp")


@pytest.mark.long
@pytest.mark.conforms("podman", "disconnect, connect")
def test_a_running_container_leaves_a_network_and_comes_back_with_its_port(
    podman: Podman, peer: dict[str, Any]
) -> None:
    podman.run("run", "-d", "--network", NETWORK, "--name", "app", "-p", "8096:80", NAME, *SERVE)
    try:
        assert fetched(podman, 8096) == "served\n"
        (before,) = podman.place.endpoints(NETWORK)
        podman.run("network", "disconnect", NETWORK, "app")
        assert podman.place.endpoints(NETWORK) == []
        podman.run("network", "connect", NETWORK, "app")
        (again,) = podman.place.endpoints(NETWORK)
        assert (again["published"], v4(again)) == (["8096:80/tcp"], v4(before))
        peer["lab_host"].wait_rows(again["mac"])
        assert ping(peer["ns"], v4(again)).lost == 0
        assert fetched(podman, 8096) == "served\n"
        taken = podman.run("run", "--rm", "--network", NETWORK, "-p", "8096:80", NAME, *SERVE, check=False)
        assert taken.returncode != 0
        assert "port 8096/tcp of this host is already used by endpoint app" in taken.stderr
    finally:
        podman.run("rm", "-f", "-t", "0", "app")
    podman.place.wait_no_endpoints(NETWORK)


@pytest.mark.long
@pytest.mark.conforms("podman", "two networks, a port")
def test_a_container_on_two_networks_publishes_on_the_first(
    podman: Podman, peer: dict[str, Any], second: str
) -> None:
    podman.run("run", "-d", "--network", f"{NETWORK},{second}", "--name", "db", "-p", "8097:80", NAME, *SERVE)
    try:
        published = [e["published"] for n in (NETWORK, second) for e in podman.place.endpoints(n)]
        assert sorted(published) == [[], ["8097:80/tcp"]]
        assert fetched(podman, 8097) == "served\n"
        podman.run("network", "disconnect", second, "db")
        podman.run("network", "connect", second, "db")
        assert len(podman.place.endpoints(second)) == 1
    finally:
        podman.run("rm", "-f", "-t", "0", "db")
    podman.place.wait_no_endpoints(NETWORK)


@pytest.mark.long
@pytest.mark.conforms("podman", "an internal network and another, a port")
@pytest.mark.parametrize("second", ["apart --internal", "within --internal"], indirect=True)
def test_a_port_leads_to_the_network_that_is_not_internal_in_whatever_order(
    podman: Podman, second: str
) -> None:
    podman.run("run", "-d", "--network", f"{second},{NETWORK}", "--name", "db", "-p", "8098:80", NAME, *SERVE)
    try:
        published = [[e["published"] for e in podman.place.endpoints(n)] for n in (NETWORK, second)]
        assert published == [[["8098:80/tcp"]], [[]]]
        assert fetched(podman, 8098) == "served\n"
    finally:
        podman.run("rm", "-f", "-t", "0", "db")
    podman.place.wait_no_endpoints(NETWORK)


@pytest.mark.long
@pytest.mark.conforms("podman", "daemon down: end, done later")
@pytest.mark.conforms("podman", "daemon down: run refused")
def test_podman_while_meshd_is_down(podman: Podman) -> None:
    host = podman.place.host
    podman.run("run", "-d", "--network", NETWORK, "--name", "gone", NAME, "/bin/sleep", "600")
    host.stop()
    try:
        podman.run("rm", "-f", "-t", "0", "gone")
        refused = podman.run("run", "--rm", "--network", NETWORK, NAME, "/bin/ip", "addr", check=False)
        assert refused.returncode != 0
        assert "meshd is not reachable" in refused.stderr
    finally:
        host.start()
    podman.place.wait_no_endpoints(NETWORK)
