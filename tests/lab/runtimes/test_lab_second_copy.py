"""A container whose Compose service has its data on another host gets no packets."""

import pytest

from meshctl.client import Client
from meshctl.lab.host import wait_for
from meshctl.lab.ping import Ping
from meshd.core.state import compose
from tests.lab.labtools import no_ping_is_lost
from tests.support.advice import NOTICED_S
from tests.support.safety import promise


@pytest.mark.guest
def test_a_second_copy_is_disconnected_until_its_record_is_removed(lab2, overlay, attach):
    one, two = lab2.hosts
    copy = attach(two, overlay, "--label", f"{compose.PROJECT}=shop", "--label", f"{compose.SERVICE}=db")
    pairs = [(attach(host, overlay), copy) for host in lab2.hosts]
    no_ping_is_lost(pairs)

    def has_rules():
        return "meshd_copies" in two.run("nft", "list", "tables").stdout

    client = Client(str(one.socket))
    mounts = [{"target": "/data", "source": "shop_db"}]
    client.post("compose", "shop", body={"service": "db", "host": one.name, "mounts": mounts})
    wait_for("the copy's host has the rules", NOTICED_S, has_rules)
    two.wait_in_sync()
    pings = [Ping(caller.ns, ip, count=2, within_s=1) for caller, _ in pairs for ip in copy.ips]
    results = [each.result() for each in pings]
    with promise("a second copy gets no calls"):
        assert all(each.lost == each.sent > 0 for each in results)

    two.stop()
    client.delete("compose", "shop", service="db")
    two.start()
    wait_for("the rules are removed", NOTICED_S, lambda: not has_rules())
    no_ping_is_lost(pairs)
