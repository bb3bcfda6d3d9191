"""meshctl attach with the daemon's packed steps."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshctl.client import Client
from meshctl.errors import Failed
from meshctl.lab.daemon import Manager

pytestmark = pytest.mark.long


def test_a_daemon_with_only_overlays_never_imports_pyroute2(lab2, attach, new_network):
    one, two = lab2.hosts
    one.stop()
    one.start(manager=Manager(environment={"PYTHONPROFILEIMPORTTIME": "1"}))
    network = new_network("--ipv6")
    attach(one, network, "-p", "8080:80")
    one.wait_rows(attach(two, network).mac)
    one.json("status")
    imported = [line for line in one.log.read_text().splitlines() if line.startswith("import time:")]
    assert any(line.endswith("meshd.system.kernel.namespace") for line in imported)
    assert [line for line in imported if "pyroute2" in line] == []


def test_only_its_own_host_has_steps_for_an_endpoint(lab2, attach, new_network):
    one, two = lab2.hosts
    remote = attach(two, new_network()).endpoint["id"]
    state = {"moved": False, "interfaces": {}, "default_routes": []}
    with pytest.raises(Failed, match="on another host"):
        Client(str(one.socket)).post("endpoints", "steps", remote, body=state)


def test_concurrent_attaches_to_one_namespace_each_get_a_default_route(lab2, attach, new_network):
    host = lab2.hosts[0]
    first, others = attach(host, new_network()), [new_network() for _ in range(3)]
    where = ("--netns", first.path)
    try:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda network: host.json("attach", network, *where), others))
        routes = json.loads(subprocess.check_output(["ip", "-j", "-n", first.ns, "route", "show", "default"]))
        assert sorted(route.get("metric", 0) for route in routes) == [0, 1, 2, 3]
    finally:
        for network in others:
            host.json("detach", network, *where)
