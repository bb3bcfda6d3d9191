"""A driver of the specification's own protocol (tests/lab/cnitools.py): the operations that no runtime of these calls,
in each version, with the list's file as it is documented."""

import json

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from meshd.runtimes.cni.config import SINCE, VERSIONS
from meshd.runtimes.cni.result import LEGACY_VERSIONS
from tests.lab.cnitools import CniError, Runtime

NETWORK = "proto"


@pytest.fixture(scope="module")
def network(lab: Lab) -> str:
    """An overlay of both hosts."""
    lab.hosts[0].json("network", "create", NETWORK)
    lab.hosts[1].wait_network(NETWORK)
    return NETWORK


@pytest.mark.conforms("driver", "run", "end", "CHECK", "GC", "STATUS", "VERSION")
def test_each_version_does_what_it_has(lab: Lab, network: str) -> None:
    here, there = (Runtime(host, network) for host in lab.hosts)
    peer = lab.container("protopeer")
    of_peer = there.add("peer", f"/run/netns/{peer}")["interfaces"][-1]["mac"]
    shown = json.loads(here.run("VERSION", {"type": "meshd"}, CNI_NETNS="dummy").stdout)
    assert tuple(shown["supportedVersions"]) == VERSIONS
    for version in VERSIONS:
        here.version = version
        has = {
            operation
            for operation, since in SINCE.items()
            if VERSIONS.index(since) <= VERSIONS.index(version)
        }
        ns = lab.container(f"proto{VERSIONS.index(version)}")
        name = f"c-{version}"
        result = here.add(name, f"/run/netns/{ns}")
        assert result["cniVersion"] == version
        here.host.wait_rows(of_peer)
        address = result["ip4"]["ip"] if version in LEGACY_VERSIONS else result["ips"][0]["address"]
        there.host.wait_rows(*(each["mac"] for each in here.host.get("endpoints") if address in each["ips"]))
        assert ping(peer, address.partition("/")[0]).lost == 0
        if "CHECK" in has:
            here.check(name)
        else:
            with pytest.raises(CniError, match="has no CHECK"):
                here.check(name)
        status = here.ask("STATUS")
        assert (status.returncode == 0) == ("STATUS" in has), status.stdout
        if "GC" in has:
            here.gc((name, "eth0"))
            here.check(name)
            here.gc()
            with pytest.raises(CniError, match="has no endpoint"):
                here.check(name)
        here.delete(name)
        here.delete(name, CNI_NETNS="")
    there.delete("peer")
    wait_for("all is gone", 25, lambda: lab.hosts[0].get("endpoints", network=network) == [])
