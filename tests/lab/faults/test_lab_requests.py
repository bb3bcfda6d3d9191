"""Everyday commands succeed at the first try, although packets are lost or another host's daemon restarts."""

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.keytools import MEET_S, primary, set_up_anew, together

pytestmark = pytest.mark.long

DOWNTIME_S = 2.5  # longer than the timeout of one request for addresses
LOSS = "meta l4proto { tcp, udp } th %s 7947 numgen random mod 10 0 drop"
MANIFEST = """
version = 1
[network.shop]
subnets = ["10.83.0.0/24"]
isolate = [{ select = "*" }]
[network.blue]
subnets = ["10.81.0.0/24"]
[network.blue.service.site]
select = "app=web"
ports = ["80:8000"]
"""


def drop(host: Host, *rules: str) -> None:
    chain = f"type filter hook input priority -300; {'; '.join(rules)};"
    done = host.run("nft", f"table inet lossy {{ chain in {{ {chain} }}; }}")
    assert (done.returncode, done.stderr) == (0, "")


@contextmanager
def restarting(host: Host, *, crash: bool) -> Iterator[None]:
    """Stop a daemon, and start it again while the ``with`` block runs."""

    def start_later() -> None:
        if not crash:  # a crashed daemon must be back before it is declared failed
            time.sleep(DOWNTIME_S)
        host.start()

    if crash:
        host.kill()
    else:
        host.stop()
    with ThreadPoolExecutor() as pool:
        started = pool.submit(start_later)
        yield
        started.result()


class Operator:
    """Runs commands under a fault. It is host1 that restarts, once for each command."""

    def __init__(self, lab: Lab, fault: str) -> None:
        self.lab = lab
        self.fault = fault

    def under_fault(self) -> AbstractContextManager[None]:
        if self.fault == "loss":
            return nullcontext()
        return restarting(self.lab.hosts[0], crash=self.fault == "crash")

    def run(self, host: Host, command: str) -> Any:
        """Run a command, which must succeed without a warning, and return its JSON output."""
        with self.under_fault():
            done = host.meshctl("-o", "json", *command.split())
        assert done.returncode == 0, (command, done.stdout, done.stderr)
        assert "warning" not in done.stderr, (command, done.stderr)
        return json.loads(done.stdout or "null")

    def netns(self, name: str) -> str:
        return f"--netns /run/netns/{self.lab.container(name)}"


@pytest.fixture(params=["loss", "restart", "crash"])
def operator(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Operator]:
    lab = Lab.up(3, tmp_path / "lab")
    try:
        if request.param == "loss":
            for host in lab.hosts:
                drop(host, LOSS % "dport", LOSS % "dport != 7947 th sport")
        yield Operator(lab, request.param)
    finally:
        lab.down()


def test_networks_and_addresses(operator: Operator) -> None:
    one, two, three = operator.lab.hosts
    one.json("network", "create", "blue", "--subnet", "10.81.0.0/24")
    together(one, two, three)
    operator.run(two, "network update blue --add-subnet 10.82.0.0/24")
    operator.run(two, f"attach blue {operator.netns('any')}")
    for number in range(10, 20 if operator.fault == "loss" else 11):
        for host in (two, three):
            netns = operator.netns(f"{host.name}-{number}")
            attached = operator.run(host, f"attach blue {netns} --ip 10.81.0.{number}")
            assert attached["ips"] == [f"10.81.0.{number}/24"]
            operator.run(host, f"detach blue {netns}")
    operator.run(two, "network create red")
    operator.run(two, "network rm red")

    # The last of these five addresses must come from host1.
    one.json("network", "create", "tiny", "--subnet", "10.84.0.0/29")
    two.wait_network("tiny")
    for number in range(4):
        operator.run(two, f"attach tiny {operator.netns(f'tiny{number}')}")
    operator.run(two, "service create tiny web --select app=web --port 80")
    together(one, two, three)


def test_services_policy_and_diagnosis(operator: Operator, tmp_path: Path) -> None:
    one, two, three = operator.lab.hosts
    one.json("network", "create", "blue", "--subnet", "10.81.0.0/24")
    two.wait_network("blue")
    for host, name in ((one, "db"), (two, "web")):
        host.json(*f"attach blue {operator.netns(name)} --name {name} --label app={name}".split())
    together(one, two, three)
    (tmp_path / "shop.toml").write_text(MANIFEST)
    if operator.fault == "loss":
        # The rule is named only if it happens to drop one of the few packets that are traced.
        output = two.meshctl("ping", "host1").stdout
        assert "table inet lossy" in output or "got no answer" in output, output
    else:
        operator.run(two, "ping host1")
    for command in (
        "trace web db",
        "service create blue sql --select app=db --port 5432 --publish 15432:5432",
        "endpoint drain db",
        "service rm sql",
        "policy allow blue --from app=web --to app=db",
        "policy isolate blue",
        f"apply -f {tmp_path / 'shop.toml'} --keep-extra",
        "token ls",
        "doctor --all",
        "status",
    ):
        operator.run(two, command)
    assert operator.run(two, "flows")["warnings"] == []
    together(one, two, three)


def test_keys_and_membership(operator: Operator) -> None:
    one, two, three = operator.lab.hosts
    old_key = primary(one)
    operator.run(two, "key rotate")
    wait_for("host1 uses the new key", MEET_S, lambda: primary(one) != old_key)
    two.json("network", "create", "blue")
    together(one, two, three)

    assert operator.run(three, "leave --yes")["unconfirmed"] == []
    wait_for("host3 stops", MEET_S, lambda: not three.alive)
    together(one, two)
    operator.run(two, "forget host3 --fenced")

    token = one.json("token", "--once")["token"]
    set_up_anew(three, token)
    with operator.under_fault():
        three.start()
        assert three.json("join", token)["members"]
    together(one, two, three)
    (rejoined,) = (m["id"] for m in two.get("members") if (m["name"], m["state"]) == ("host3", "alive"))
    operator.run(two, f"expel {rejoined}")
    together(one, two)


def test_the_only_peer_learns_of_a_leave_although_the_first_announcement_is_lost(tmp_path: Path) -> None:
    lab = Lab.up(2, tmp_path / "lab")
    try:
        one, two = lab.hosts
        together(one, two)
        # Probes are smaller than a member's record, and MTU probes are larger.
        drop(one, "udp dport 7947 udp length 180-1000 numgen inc mod 1000 0 drop")
        two.json("leave", "--yes")
        together(one)
        assert {each["name"]: each["state"] for each in one.get("members")}["host2"] == "left"
    finally:
        lab.down()


def test_attach_finds_a_new_network_although_its_gossip_is_lost(tmp_path: Path) -> None:
    lab = Lab.up(2, tmp_path / "lab")
    try:
        one, two = lab.hosts
        together(one, two)
        namespace = lab.container("web")
        drop(two, "udp dport 7947 udp length > 180 drop")  # only probes pass
        one.json("network", "create", "blue")
        assert two.json("attach", "blue", "--netns", f"/run/netns/{namespace}")["network"] == "blue"
    finally:
        lab.down()
