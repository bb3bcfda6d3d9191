"""`compose up` on a host whose firewall drops forwarded traffic in a table that meshd does not write."""

import json
import re

import pytest

from tests.support import composefolders
from tests.support.composefolders import UP, place, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.usefixtures("sshd")]
lab = composefolders.lab
folders = composefolders.folders
sshd = composefolders.sshd

ALL = f"{UP} --all"
WEB = {"image": "busybox", "init": True, "command": "httpd -f -h /bin", "ports": ["8080:80"]}


@pytest.fixture
def blocked(folders):
    folders[1]("iptables-legacy -P FORWARD DROP")
    yield folders[1]
    folders[1]("iptables-legacy -P FORWARD ACCEPT; iptables-legacy -F FORWARD")


def test_a_takeover_is_refused_until_the_remedy_is_applied(folders, blocked):
    write([blocked], "compose.yaml", json.dumps({"services": {"web": WEB}}))
    place([blocked], web="host2")
    blocked("docker compose up -d")
    running = blocked.containers()
    for command in (UP, f"{ALL} --dry-run", ALL):
        said = blocked.refuses(command)
        assert "a firewall on host2 would cut off web" in said
    assert blocked("docker ps -q") == running["web"]
    blocked(re.search(r"run: (iptables-legacy .*)", said)[1])
    assert "firewall" not in blocked(ALL)
    folders[0](f"busybox wget -qO /dev/null {blocked.host.address}:8080/sh")


def test_a_move_is_refused_but_a_new_service_and_an_update_only_get_a_warning(folders, blocked):
    origin = folders[0]
    write([origin], "compose.yaml", json.dumps({"services": {"web": WEB, "other": WEB | {"ports": []}}}))
    place([origin], other="host2")
    assert "a firewall drops the traffic of other" in origin(ALL)
    assert "a firewall drops the traffic of other" in origin(f"{ALL} --recreate other")
    place([origin], other="host2", web="host2")
    assert "a firewall on host2 would cut off web" in origin.refuses(ALL)


def test_a_service_that_keeps_crashing_can_be_rolled_back(folders, blocked):
    place([blocked], web="host2")
    for command, run in ((WEB["command"], blocked), ("false", blocked.refuses)):
        web = WEB | {"command": command, "restart": "always"}
        write([blocked], "compose.yaml", json.dumps({"services": {"web": web}}))
        run(ALL)
    assert "Restarting" in blocked("docker ps")
    blocked("meshctl compose rollback")
    assert "httpd" in blocked("docker ps")


def test_a_firewall_for_ipv6_counts_only_for_networks_with_ipv6(folders):
    origin = folders[0]
    project = {"services": {"web": WEB}}
    write([origin], "compose.yaml", json.dumps(project))
    place([origin])
    origin("docker compose up -d; ip6tables-legacy -P FORWARD DROP")
    try:
        write(
            [origin], "compose.yaml", json.dumps(project | {"networks": {"default": {"enable_ipv6": True}}})
        )
        assert "ip6tables-legacy" in origin.refuses(ALL)
        write([origin], "compose.yaml", json.dumps(project))
        assert "firewall" not in origin(ALL)
    finally:
        origin("ip6tables-legacy -P FORWARD ACCEPT")


@pytest.mark.parametrize(("command", "hosts"), [(UP, "host2"), (ALL, "host2"), (ALL, ["host1", "host2"])])
def test_up_prints_the_command_that_opens_a_closed_port(folders, command, hosts):
    """With two hosts, the port is a load-balanced service's."""
    origin = folders[0] if command == ALL else folders[1]
    write([origin], "compose.yaml", json.dumps({"services": {"web": WEB}}))
    place([origin], web=hosts)
    folders[1]("iptables -A INPUT -p tcp --dport 8080 -j REJECT")
    try:
        warning = r"port 8080/tcp of .*web.* is closed in the firewall of host2; to open it, run there: (.*)"
        (remedy,) = re.findall(warning, origin(command))
        folders[1](remedy)
        folders[2](f"busybox wget -qO /dev/null {folders[1].host.address}:8080/sh")
        assert "closed" not in origin(command)
    finally:
        folders[1]("iptables -F INPUT")
