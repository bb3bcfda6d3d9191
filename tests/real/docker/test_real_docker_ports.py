"""A published port takes Docker's default address, and follows its default route from one network to another."""

import json
import sys
from collections.abc import Iterator

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.real.rigs.realdocker import Engine
from tests.real.rigs.runtimehost import fetch
from tests.support.ufw import check_ufw_decides

pytestmark = pytest.mark.long

SOON_S = 40.0
SERVE = ("sh", "-c", "echo hello >/tmp/index.html; httpd -f -p 8000 -h /tmp")


@pytest.fixture(scope="module")
def engine(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    made = Engine(lab.hosts[1], tmp_path_factory.mktemp("docker") / "engine")
    try:
        made.up()
        yield made
    finally:
        made.down()


def restart(host: Host, vxlan_port: int) -> None:
    host.stop()
    host.configure(vxlan={"port": vxlan_port})
    host.start()
    host.wait_in_sync()


def test_a_port_moves_to_dockers_bridge_and_back_after_the_vxlan_port_was_changed(
    lab: Lab, engine: Engine
) -> None:
    client, host = lab.hosts
    ask = (
        f"import socket; s = socket.create_connection(('{host.address}', 8080), 2); "
        "s.sendall(b'GET / HTTP/1.0\\r\\n\\r\\n'); print(s.makefile().read())"
    )

    def served(*, by_meshd: bool) -> None:
        wait_for("the port answers", SOON_S, lambda: "hello" in client.run(sys.executable, "-c", ask).stdout)
        assert [each["published"] for each in engine.endpoints()] == [["8080:8000/tcp"] * by_meshd]
        assert host.run("nft", "list", "ruleset").stdout.count("tcp . 8080 :") == by_meshd

    host.json("network", "create", "blue")
    engine.join("blue")
    engine.run("web", "blue", "-p", "8080:8000", command=SERVE)
    engine.well("network", "create", "aaa")
    for vxlan_port in (8472, 4789):
        restart(host, vxlan_port)
        served(by_meshd=True)
    engine.well("network", "connect", "aaa", "web")
    served(by_meshd=False)
    restart(host, 4789)
    served(by_meshd=False)
    engine.well("network", "disconnect", "aaa", "web")
    served(by_meshd=True)


@pytest.mark.parametrize("default", ["127.0.0.1", "0.0.0.0", "::"])
def test_a_port_without_an_address_opens_where_it_would_on_dockers_bridge(
    engine: Engine, default: str
) -> None:
    if engine.version < 26:
        pytest.skip("Docker 20.10 has no default-network-opts")
    engine.docker("rm", "-f", "web")
    engine.stop()
    engine.start(f"--default-network-opt=bridge=com.docker.network.bridge.host_binding_ipv4={default}")
    engine.host.json("network", "create", "dual", "--ipv6")
    engine.join("dual")
    engine.well("network", "create", "--ipv6", "--subnet=fd00:d0c::/64", "own")
    try:
        engine.run("plain", "own", "-p", "8081:80")
        engine.run("web", "dual", "-p", "8082:80", "-p", "0.0.0.0:8083:80")
        bound = json.loads(engine.well("inspect", "-f", "{{json .NetworkSettings.Ports}}", "plain"))["80/tcp"]
        prefix = {("127.0.0.1",): "127.0.0.1:", ("0.0.0.0", "::"): "", ("::",): "[::]:"}[
            tuple(sorted(each["HostIp"] for each in bound))
        ]
        (endpoint,) = engine.endpoints()
        assert {*endpoint["published"]} == {f"{prefix}8082:80/tcp", "0.0.0.0:8083:80/tcp"}
    finally:
        engine.docker("rm", "-f", "plain", "web")
        engine.docker("network", "rm", "own", "dual")


def test_ufw_closes_and_opens_a_port(lab: Lab, engine: Engine) -> None:
    host = engine.host
    host.json("network", "create", "guarded", "--ipv6")
    engine.join("guarded")
    engine.run("shop", "guarded", "-p", "0.0.0.0:8084:8000", "-p", "[::]:8084:8000", command=SERVE)
    places = (f"{host.address}:8084", f"[{wires.address(host.number, 6)}]:8084")
    check_ufw_decides(lab, host, 8084, lambda: [fetch(lab.lan, each) == "hello" for each in places])
