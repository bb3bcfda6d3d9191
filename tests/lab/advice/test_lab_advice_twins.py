"""Networks that were created twice under one name: the merge of an empty twin, and the advice for the others."""

import pytest

from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from tests.support.advice import ends, flows, printed, reattach, run
from tests.support.safety import promise
from tests.support.sockets import ask

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def apart(operator, *steps):
    """Create shop on each of two hosts while the other is off, and run one step there. Return the results."""
    hosts, results = operator.hosts(2), []
    for host in hosts:
        host.stop()
    for host, step in zip(hosts, steps, strict=True):
        host.start()
        host.json("network", "create", "shop")
        results.append(step(host))
        host.stop()
    for host in hosts:
        host.start()
    return *hosts, *results


def shops(host):
    return [each["name"] for each in host.get("networks") if each["name"].startswith("shop")]


def define(host):
    run(
        host,
        "meshctl policy isolate shop --select web; meshctl policy allow shop --from app --to web --port 8000",
    )


def test_an_empty_twin_leaves_its_policy_to_the_network_in_use(operator):
    one, two, web, _ = apart(operator, lambda host: operator.attach(host, "web", network="shop"), define)
    for host in (one, two):
        wait_for("one shop", 90, lambda h=host: shops(h) == ["shop"] and h.get("endpoints", network="shop"))
    app, other = (operator.attach(two, name, network="shop") for name in ("app", "other"))
    wait_for("app reaches web", 60, lambda: ask(app.ns, web.v4, 8000)[0] == "web")
    flows(other, app)
    with promise("the policy lets no forbidden packet through"):
        assert ping(other.ns, web.v4).received == 0
    for host in (one, two):
        ends(host)


@pytest.mark.remedy("twin-networks")
def test_the_containers_of_a_twin_are_moved(operator):
    one, two, *containers = apart(
        operator, *[lambda host: operator.attach(host, f"on-{host.name}", network="shop")] * 2
    )
    listed = run(two, printed(two, "both have endpoints; .* so move those of .* to list them: (meshctl .*)"))
    subnets = {str(each["subnets"]) for each in two.get("networks") if each["name"].startswith("shop")}
    stays, moves = sorted(containers, key=lambda each: each.name in listed)
    flows(reattach(moves, network="shop"), stays)
    if len(subnets) > 1:
        run(two, printed(two, "stopped containers may still need.* then remove shop~.{4}: (meshctl .*)"))
    for host in (one, two):
        ends(host)
        assert shops(host) == ["shop"]


@pytest.mark.remedy("twin-networks")
def test_an_empty_twin_with_a_conflicting_service_is_removed(operator):
    def serve(host):
        run(host, "meshctl service create shop www --select app=web --port 80:8000")
        return operator.attach(host, "web", "--label", "app=web", network="shop")

    one, two, web, _ = apart(
        operator, serve, lambda host: run(host, "meshctl service create shop www --port 81")
    )
    run(two, printed(two, "both have a service www, .* then remove shop~.{4}: (meshctl .*)"))
    for host in (one, two):
        ends(host)
    flows(operator.attach(two, "app", network="shop"), web)
