"""Nomad on two hosts, with the job file of docs/runtimes/nomad.md. The first host is server and client, the second a client."""

import json
from contextlib import ExitStack

import pytest

from meshctl.lab.host import wait_for
from tests.real.rigs import conda
from tests.real.rigs.runtimehost import runtime_host, wait_for_port
from tests.support import manual

pytestmark = [pytest.mark.long, pytest.mark.timeout(conda.INSTALL_TIMEOUT_S + 600)]

JOB = manual.example(manual.page("docs/runtimes/nomad.md"), 'job "shop"')
SETTLE_S = 90

BRIDGE_PLUGIN = "#!/bin/sh\necho CNI bridge plugin v1.6.0\n"
"""Nomad sends CHECK only if a plugin called bridge reports 1.3.0 or later. Debian's reports no version."""


def agent_config(host, server):
    """Return a configuration with which Nomad contacts nothing but the lab's hosts."""
    client = {
        "enabled": True,
        "servers": [server.address],
        "network_interface": "eth0",
        "network_speed": 1000,
        "cpu_total_compute": 2000,
        "options": {
            "driver.allowlist": "raw_exec",
            "fingerprint.allowlist": "arch,cgroup,cni,cpu,host,memory,network,nomad,plugins_cni,signal,storage",
        },
    }
    return {
        "name": host.name,
        "bind_addr": host.address,
        "data_dir": "/var/lib/containers/nomad",
        "disable_update_check": True,
        "consul": {"auto_advertise": False, "server_auto_join": False, "client_auto_join": False},
        "server": {"enabled": host is server, "bootstrap_expect": 1, "heartbeat_grace": "10m"},
        "client": client,
        "plugin": {"raw_exec": {"config": {"enabled": True}}},
    }


def api(on, path):
    status, output = on.attempt(f"curl -sf --max-time 20 http://{on.host.address}:4646/v1/{path}")
    return json.loads(output) if status == 0 else None


def start_agent(on):
    on("nomad agent -config /etc/nomad.json >>/run/nomad.log 2>&1 & echo $! >/run/nomad.pid")

    def is_up():
        on("kill -0 $(cat /run/nomad.pid) || { tail -n 30 /run/nomad.log; false; }")
        return api(on, "agent/health?type=client")

    wait_for("the Nomad agent is up", SETTLE_S, is_up)


def run_job(on, name):
    """Run the manual's job on a host under another name, and return its allocation's id."""
    here = f'constraint {{\nattribute = "${{node.unique.name}}"\nvalue = "{on.host.name}"\n}}'
    on("nomad job run -detach -", JOB.replace('job "shop" {', f'job "{name}" {{\n{here}'))
    wait_for(f"{name} runs", SETTLE_S, lambda: states(on, name) == ["running"])
    return api(on, f"job/{name}/allocations")[0]["ID"]


def states(on, job):
    return [each["ClientStatus"] for each in api(on, f"job/{job}/allocations") or []]


@pytest.fixture(scope="module")
def hosts(lab):
    prefix, server = conda.install("nomad", "nomad=1.11"), lab.hosts[0]
    server.json("network", "create", "blue")
    variables = {"NOMAD_ADDR": f"http://{server.address}:4646", "CHECKPOINT_DISABLE": "1"}
    with ExitStack() as stack:
        both = [stack.enter_context(runtime_host(host, prefix / "bin", **variables)) for host in lab.hosts]
        for on in both:
            on.host.wait_network("blue")
            on("rm -rf /opt/cni; meshctl cni install --network blue --conf-dir /opt/cni/config")
            on("cat >/opt/cni/bin/bridge; chmod +x /opt/cni/bin/bridge", BRIDGE_PLUGIN)
            on.write("/etc/nomad.json", json.dumps(agent_config(on.host, server)))
            start_agent(on)
        wait_for(
            "both clients are ready",
            SETTLE_S,
            lambda: [node["Status"] for node in api(both[0], "nodes") or []] == ["ready", "ready"],
        )
        yield both


def stop_jobs(hosts, *names):
    hosts[0](f"nomad job stop -detach {' '.join(names)}")
    wait_for("all endpoints are gone", SETTLE_S, lambda: not any(on.endpoints() for on in hosts))


@pytest.mark.conforms("Nomad", "run", "end", "names")
def test_jobs_on_two_hosts_find_each_other_by_name_and_publish_their_ports(lab, hosts):
    first, second = hosts
    asker = run_job(first, "front")
    run_job(second, "shop")
    wait_for_port(lab, second.host, 8080, "shop")
    for name in ("shop", "web.shop"):
        line = f"nsenter --net=/run/netns/{asker} curl -s --max-time 4 {name}"
        wait_for(f"{name} answers", SETTLE_S, lambda line=line: first.attempt(line) == (0, "shop"))
    stop_jobs(hosts, "front", "shop")


def test_a_job_outlasts_a_restart_of_its_client_while_meshd_is_down(lab, hosts):
    client = hosts[1]
    allocation = run_job(client, "kept")
    before = client.endpoints()
    # Shows when Nomad has had the plugin's verdict.
    client("mv /opt/cni/bin/meshd /opt/cni/meshd")
    wrapper = '#!/bin/sh\n/opt/cni/meshd; status=$?; echo "$CNI_COMMAND $status" >>/run/calls; exit $status\n'
    client("cat >/opt/cni/bin/meshd; chmod +x /opt/cni/bin/meshd", wrapper)
    client.host.stop()
    try:
        client("pid=$(cat /run/nomad.pid); kill -INT $pid; timeout 60 tail --pid=$pid -f /dev/null")
        start_agent(client)
        wait_for("Nomad sends CHECK", SETTLE_S, lambda: client.attempt("grep CHECK /run/calls")[0] == 0)
        assert client("grep CHECK /run/calls") == "CHECK 0"
        wait_for_port(lab, client.host, 8080, "kept")
    finally:
        client.host.start()
    assert client.endpoints() == before
    assert api(client, f"allocation/{allocation}")["ClientStatus"] == "running"
    stop_jobs(hosts, "kept")
