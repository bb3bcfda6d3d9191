"""`meshctl trace` diagnoses a published port for a client outside the cluster: the lab's LAN, 192.0.2.254."""

import pytest

from meshctl.lab.host import wait_for
from tests.lab.advice.breakages import nft
from tests.lab.advice.site import Site, advised
from tests.lab.advice.tracecases import NOTICED_S, run

pytestmark = pytest.mark.long

CLIENT = "192.0.2.254"
CONNECTION = "lan 192.0.2.2 --port 8080"
ONLY_HOSTS = nft("host2", "inet", "forward", 'iifname "eth0" ip saddr != 192.0.2.0/28 drop', "")


@pytest.fixture(scope="module")
def site(lab2):
    """A site with `shop` on host2, behind the published port 8080."""
    made = Site(lab2)
    made.enter["shop"] = ["ip", "netns", "exec", lab2.container("shop")]
    run(made, f"host2: meshctl attach blue --netns {made.enter['shop'][-1]} --name shop --publish 8080:80")
    wait_for("host1 knows shop", NOTICED_S, lambda: "shop" in made.host.meshctl("endpoint", "ls").stdout)
    with made.serving("shop", "", 80):
        yield made


def test_a_trace_that_works_for_a_container_leads_to_the_rule_that_drops_another_client(site):
    with site.broken(ONLY_HOSTS):
        assert not site.flows(CONNECTION)
        found = site.trace("web 192.0.2.2 --port 8080")
        assert found["verdict"].endswith("address 192.0.2.1; clients with other addresses were not tested")
        remedy = advised(found, "to test the way to another client").replace("CLIENT_IP", CLIENT)
        site.look(remedy, "host2", "meshctl trace.*", "wrong: host2 drops .*saddr != 192.0.2.0/28")
    assert site.flows(CONNECTION)
