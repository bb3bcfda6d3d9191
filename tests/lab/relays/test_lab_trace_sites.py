"""`trace` and `ping` on the long, lossy and narrow lines between sites."""

import json
import re

import pytest

from meshctl.lab import wires
from tests.lab.lines import LongLine
from tests.lab.sites import sites, talk
from tests.support.lab_lanaddress import table

pytestmark = pytest.mark.long


def diagnosis(host, *command):
    """Return the verdict, and its faults and warnings by step name."""
    found = json.loads(host.meshctl("-o", "json", *command).stdout)
    return found, {step["step"]: step for step in found["steps"] if step["state"] in ("wrong", "warn")}


def test_a_long_line_is_fine_until_it_loses_packets(tmp_path):
    with sites(tmp_path) as site:
        server, home, _, far = site.hosts
        server.json("network", "create", "blue", "--encrypted", "--ipv6")
        app, web = site.attach(home, "blue", "app"), site.attach(far, "blue", "web")
        talk(app, web)
        LongLine(site, far, 500)
        commands = [("ping", far.name), *(("trace", "app", ip, "--port", "8000") for ip in web.ips)]
        for command in commands:
            found, problems = diagnosis(home, *command)
            assert not problems, found
        for one_in, tried in ((40, commands[1:]), (6, commands)):
            chain = f"type filter hook forward priority 0; numgen inc mod {one_in * 2 + 1} 0 drop;"
            with table(site.switch(far), f"table ip lossy {{ chain lose {{ {chain} }}; }}"):
                for command in tried:
                    found, problems = diagnosis(home, *command)
                    assert (found["ok"], [*problems][:1]) == (one_in == 40, ["loss"]), found


def test_a_jumbo_network_works_at_home_with_the_advised_mtu(tmp_path):
    with sites(tmp_path, bare=True) as site:
        server, home, *_ = site.hosts
        wires.ip("-n", server.ns, "link", "set", "eth0", "mtu", "9000")
        site.join(server)
        server.json("network", "create", "blue", "--encrypted", "--mtu", "8858")
        site.join(home)
        talk(site.attach(home, "blue", "app"), site.attach(server, "blue", "web"))
        for command in (("ping", server.name), ("trace", "app", "web", "--port", "8000")):
            found, problems = diagnosis(home, *command)
            assert (found["ok"], [*problems]) == (True, ["mtu"]), found
        (mtu,) = re.findall(r"meshctl export .* set `mtu = (\d+)`", problems["mtu"]["remedy"])
        server.json("network", "create", "red", "--encrypted", "--mtu", mtu)
        talk(site.attach(home, "red", "app2"), site.attach(server, "red", "web2"))
        assert not diagnosis(home, "trace", "app2", "web2")[1]
