"""The advice for a service that was created on both sides of a partition."""

import pytest

from meshctl.lab.host import wait_for
from tests.support.advice import NOTICED_S, ends, printed, reattach, run
from tests.support.safety import promise
from tests.support.sockets import ask

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

PARTITION = """table inet partition {
    chain incoming { type filter hook input priority 0; iifname "eth0" drop; }
    chain outgoing { type filter hook output priority 0; oifname "eth0" drop; }
}"""


@pytest.mark.remedy("service-address-changed")
@pytest.mark.parametrize("remedy", ["restart", "dismiss"])
def test_the_warning_outlasts_the_daemon_and_ends_with_either_remedy(operator, remedy):
    one, two = operator.hosts(2)
    caller, _ = operator.attach(one, "proxy"), operator.attach(two, "api")
    run(two, f"nft '{PARTITION}'")
    wait_for(
        "the partition",
        NOTICED_S,
        lambda: all("failed" in run(each, "meshctl members") for each in (one, two)),
    )
    lost, kept = (
        host.json("service", "create", "blue", "api", "--port", "80:8000")["ips"][0] for host in (one, two)
    )
    run(two, "nft delete table inet partition")
    warning = rf"blue/api from {lost} to {kept}; .* restart the containers .*\(proxy\); .*: (meshctl .*)"
    printed(one, warning)
    run(one, "systemctl restart meshd")
    command = printed(one, warning)
    newcomer = operator.attach(one, "new")
    with promise("no address is given twice"):
        assert newcomer.v4 != lost
    if remedy == "restart":
        caller = reattach(caller)
    else:
        run(one, command)
    for host in (one, two):
        ends(host)
    assert ask(caller.ns, kept, 80)[0] == "api"
