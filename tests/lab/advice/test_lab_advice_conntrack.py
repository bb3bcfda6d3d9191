"""A full conntrack table is named by `status` and `trace`, and traffic flows after their remedy."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab.advice.site import Site

LIMIT = Path("/proc/sys/net/netfilter/nf_conntrack_max")
FILL = """
import socket, sys
server = socket.create_server(("127.0.0.1", 0))
held = [(socket.create_connection(server.getsockname()), server.accept()) for _ in range(200)]
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.long
@pytest.mark.remedy("conntrack-full")
@pytest.mark.guest
@pytest.mark.skipif(
    os.environ.get("MESHD_PLATFORM") not in ("6.1", "6.12"), reason="the limit applies to the whole machine"
)
def test_a_full_conntrack_table_is_named_and_traffic_flows_after_the_remedy(tmp_path):
    lab = Lab.up(2, tmp_path / "lab")
    try:
        site, out = Site(lab), "web 192.0.2.254"
        before, pipes = LIMIT.read_text(), {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(site.host.argv(sys.executable, "-Sc", FILL), **pipes) as filling:
            try:
                assert filling.stdout.readline()
                LIMIT.write_text("100")
                wait_for("new flows are dropped", 60, lambda: not site.flows(out))
                found = site.trace(out)
                assert found["verdict"].startswith("host1's conntrack table is full"), found
                command = found["remedy"].removeprefix("on host1: ")
                wait_for("status says so", 60, lambda: command in str(site.host.status()["health"]))
                # A lab's hosts share the kernel, whose limit only the first namespace can set.
                subprocess.run(command, shell=True, check=True)  # noqa: S602
                wait_for("traffic flows", 30, lambda: site.flows(out))
                wait_for("the warning ends", 60, lambda: command not in str(site.host.status()["health"]))
            finally:
                LIMIT.write_text(before)
    finally:
        lab.down()
