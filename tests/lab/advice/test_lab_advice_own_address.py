"""Traces that end in the container where they start, wrong port mappings, and remedies that must delete nothing.

`shop` runs on host2 and listens on port 80. It has two endpoints on blue (`shop`, `twin`) and one on red (`other`).
"""

import re

import pytest

from meshctl.lab.host import wait_for
from tests.lab.advice.site import Site, advised
from tests.lab.advice.tracecases import NOTICED_S, rule, run

pytestmark = pytest.mark.long

OWN = ["shop", "twin", "other"]
ONLY_80 = "nothing listens on port 81 of (shop|twin|other), which listens only on port 80$"


@pytest.fixture(scope="module")
def site(lab2):
    made, two = Site(lab2), lab2.hosts[1]
    namespace = lab2.container("shop")
    made.enter["shop"] = ["ip", "netns", "exec", namespace]
    two.json("network", "create", "red")
    ports = "--label app=shop --publish 8080:80 --publish 8081:81"
    for name, flags in (("shop", f"blue {ports}"), ("other", "red"), ("twin", "blue --ifname eth7")):
        endpoint = two.json("attach", *flags.split(), "--netns", f"/run/netns/{namespace}", "--name", name)
        made.words[name] = endpoint["ips"][0].partition("/")[0]
    run(made, "shop: ip link set lo up")
    store = made.host.json("service", "create", "blue", "store", "--select", "app=shop", "--port", "80")
    made.words["store"] = store["ips"][0].partition("/")[0]
    with made.serving("shop", "", 80), made.serving("shop", "127.0.0.11", 4053):
        wait_for("the service answers", NOTICED_S, lambda: made.flows("web store --port 80"))
        yield made


def obey(site, found):
    """Run the command of the first failed step."""
    step = next(each for each in found["steps"] if each["state"] == "wrong")
    assert step["command"], found
    done = site.shell(step["inside"] or step["host"], step["command"])
    assert not done.returncode, done.stderr


@pytest.mark.parametrize(
    "target", [*OWN, *(f"{each} --port 80" for each in OWN), "192.0.2.2 --port 8080", "store"]
)
def test_a_container_reaches_itself(site, target):
    for host in ("host2", "host1")[: 1 if target.startswith("other") else 2]:
        found = site.trace(f"shop {target}", on=host)
        assert found["ok"], found


@pytest.mark.parametrize("target", [*(f"{each} --port 81" for each in OWN), "192.0.2.2 --port 8081"])
def test_a_closed_port_of_the_container_itself_is_named(site, target):
    found = site.trace(f"shop {target}", on="host2")
    assert re.search(ONLY_80, found["verdict"]), found
    assert not any(step["command"] for step in found["steps"])


@pytest.mark.parametrize("target", OWN)
@pytest.mark.parametrize(
    ("script", "undo", "verdict"),
    [
        (*rule("shop", "inet", "input", "tcp dport 80 drop"), "shop drops its own packets"),
        (
            "shop: ip link set lo down",
            "shop: ip link set lo up",
            "shop's lo (the loopback interface) is down",
        ),
    ],
    ids=["firewall", "loopback"],
)
def test_a_container_reaches_itself_after_the_remedy(site, target, script, undo, verdict):
    try:
        run(site, script)
        found = site.trace(f"shop {target} --port 80", on="host2")
        assert found["verdict"].startswith(verdict), found
        obey(site, found)
        assert site.flows(f"shop {target} --port 80")
    finally:
        run(site, undo)


@pytest.mark.parametrize("target", ["192.0.2.2 --port 8080", "store"])
def test_a_firewall_is_suspected_if_the_host_forwards_the_probes_back_to_the_container(site, target):
    close, reopen = rule("shop", "inet", "input", "tcp dport 80 drop")
    try:
        run(site, close)
        found = site.trace(f"shop {target}", on="host2")
        assert re.search("a firewall in shop|shop drops", found["verdict"]), found
    finally:
        run(site, reopen)


def test_policy_does_not_apply_within_a_container(site):
    try:
        run(site, "host2: meshctl policy isolate blue")
        assert site.trace("shop twin --port 80", on="host2")["ok"]
    finally:
        run(site, "host2: meshctl policy rm $(meshctl policy ls -q)")


def repeated_on_host2(site, arguments):
    """Trace on host1, which cannot inspect shop, and run the trace that it prints for host2."""
    found = site.trace(arguments)
    printed = re.search("as root on host2: meshctl trace ([^;]*)", found["remedy"])
    assert printed, found
    assert printed[1].split()[1] == arguments.split()[1]
    return site.trace(printed[1], on="host2")


def test_the_containers_host_names_a_wrong_port_mapping(site):
    found = repeated_on_host2(site, "web 192.0.2.2 --port 8081")
    assert re.match(f"host2 forwards port 8081 to port 81 of shop, but {ONLY_80}", found["verdict"]), found


@pytest.mark.parametrize(
    ("flags", "path"),
    [
        ("", "web mall"),
        ("", "shop mall"),
        ("--check tcp", "web mall"),
        ("--publish 8090:90", "web 192.0.2.2 --port 8090"),
    ],
)
def test_the_backends_host_prints_the_command_that_corrects_a_services_port(site, flags, path):
    def noticed():
        shown = site.host.meshctl("service", "inspect", "mall").stdout
        return "check" not in flags or "fails the service's health check" in shown

    try:
        run(site, f"host1: meshctl service create blue mall --select app=shop --port 90:81 {flags}")
        wait_for("the health check fails", NOTICED_S, noticed)
        found = repeated_on_host2(site, path)
        assert found["verdict"].endswith("listens only on port 80"), found
        run(site, "host2: " + re.search("meshctl service update [^;]*90:80/tcp", found["remedy"])[0])
        wait_for(
            "the service answers",
            NOTICED_S,
            lambda: site.trace(path, "host2" if "shop" in path else "host1")["ok"],
        )
    finally:
        run(site, "host1: meshctl service rm mall")


@pytest.fixture
def second_interface(site):
    """Give web an interface that meshd does not manage, as a runtime does."""
    run(site, "web: ip link add side type veth peer name end && ip link set side up && ip link set end up")
    run(site, "web: ip link set lo up && ip address add 172.17.0.2/16 dev side")
    yield
    run(site, "web: ip link del side")


@pytest.mark.usefixtures("second_interface")
@pytest.mark.parametrize("address", ["127.0.0.1", "172.17.0.2"])
def test_no_remedy_deletes_an_address_that_the_runtime_gave(site, address):
    found = site.trace(f"web {address} --port 81")
    assert not found["ok"]
    assert not any(step["command"] for step in found["steps"]), found


@pytest.mark.usefixtures("second_interface")
@pytest.mark.parametrize(("where", "device"), [("web", "side"), ("host2", "eth0")])
def test_the_operator_chooses_which_of_two_equal_addresses_to_change(site, where, device):
    path = "web db" if where == "web" else "db 192.0.2.254"
    on = "host1" if where == "web" else "host2"
    try:
        run(site, f"{where}: ip address add {{db}}/32 dev {device}")
        found = site.trace(path, on)
        assert "flush" not in str(found)
        advised(found, "give one of them another address")
    finally:
        run(site, f"{where}: ip address del {{db}}/32 dev {device}")
    assert site.flows(path)


@pytest.mark.usefixtures("second_interface")
def test_the_route_of_another_network_is_overridden_and_kept(site):
    try:
        run(site, "web: ip route add 192.0.2.0/24 via 172.17.0.1")
        obey(site, site.trace("web 192.0.2.254"))
        assert site.flows("web 192.0.2.254")
        assert "192.0.2.0/24" in run(site, "web: ip route")
    finally:
        run(site, "web: ip route del 192.0.2.254", check=False)


def test_a_containers_bandwidth_limit_is_raised_and_not_deleted(site):
    limit = "web: tc qdisc replace dev eth0 root tbf "
    try:
        run(site, limit + "rate 1kbit burst 1600 limit 100")
        assert "qdisc del" not in advised(site.trace("web db"), "raise the container's bandwidth limit")
        run(site, limit + "rate 100mbit burst 65535 limit 100000")
        assert site.flows("web db")
    finally:
        run(site, "web: tc qdisc del dev eth0 root")
