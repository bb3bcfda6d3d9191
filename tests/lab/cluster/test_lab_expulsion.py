"""Real daemons: what an expelled host does through members that missed its expulsion, and how hosts get back
in."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshctl.errors import Failed
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.keytools import MEET_S, alive, plug, primary, says, set_up_anew, together
from tests.lab.labtools import Attached, no_ping_is_lost, reinstall
from tests.support.advice import printed, run
from tests.support.safety import promise

pytestmark = pytest.mark.long


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    lab = Lab.up(4, tmp_path / "lab")
    yield lab
    lab.down()


def container(host: Host, network: str, name: str = "") -> Attached:
    host.wait_network(network)
    name = name or host.name
    ns = host.lab.container(name)
    return Attached(host, ns, host.json("attach", network, "--netns", f"/run/netns/{ns}", "--name", name))


def wait_failed(by: Host, *names: str) -> None:
    def failed() -> bool:
        return {*names} <= {each["name"] for each in by.get("members") if each["state"] == "failed"}

    wait_for(f"{by.name} sees {names} failed", MEET_S, failed)


def overlays(host: Host) -> list[str]:
    return [each["name"] for each in host.get("networks") if each["driver"] == "overlay"]


def owners(host: Host) -> set[str]:
    return {block["owner"] for block in host.get("networks", "blue")["blocks"]}


@pytest.mark.remedy("withdrawn-networks", "invitation")
def test_nothing_stands_that_an_expelled_host_did_through_a_member_that_missed_it(lab: Lab) -> None:
    first, thief, unaware, victim = lab.hosts
    for name in ("blue", "green"):
        unaware.json("network", "create", name)
    thief.json("network", "create", "older")
    web, db, cache = (container(host, "blue") for host in (first, unaware, victim))
    together(*lab.hosts)
    plug(first, False)
    victim.kill()
    wait_failed(thief, "host1", "host4")
    with pytest.raises(Failed, match=r"host2 is expelled, but access may remain: .* host3, host4"):
        first.json("expel", "host2")
    excused = first.json("expel", "host2", "--offline", "host3", "--offline", "host4")
    assert excused["unconfirmed"] == ["host3", "host4"]

    for command in (
        "forget host1 --fenced", "forget host4 --fenced", "network rm green", "network create red",
        "network update blue --label owner=thief", "dns add printer 192.0.2.66",
        "network update blue --add-subnet 10.99.0.0/24",
    ):  # fmt: skip
        thief.json(*command.split())
    wait_for("host3 believes it", MEET_S, lambda: overlays(unaware) == ["blue", "older", "red"])
    wait_for("host3 takes the blocks over", MEET_S, lambda: owners(unaware) == {"host2", "host3"})
    unaware.json("network", "update", "blue", "--label", "tier=web")
    stranded = container(unaware, "red", "stranded")
    victim.start()
    says(victim, "waiting for: host1)")
    victim.stop()
    victim.start()
    says(victim, "waiting for: host1)")
    thief.json("key", "rotate", "--offline", "host4")
    token = thief.json("token", "--shared")["token"]
    thief.stop()
    set_up_anew(thief, token)
    thief.start()
    wait_for("its new identity is a member on that side", MEET_S, lambda: "host3" in alive(thief))

    plug(first, True)
    honest = first, unaware, victim
    together(*honest)
    unaware.json(*says(unaware, "stranded: the network was withdrawn").partition("meshctl ")[2].split())
    assert stranded.endpoint["id"] not in {each["id"] for each in unaware.get("endpoints")}
    together(*honest)
    for restarted in (False, True):
        if restarted:
            unaware.kill()
            unaware.start()
        for host in honest:
            assert overlays(host) == ["blue", "green", "older"]
            blue = host.get("networks", "blue")
            assert (blue["labels"], len(blue["subnets"]), host.get("dns")) == ({"tier": "web"}, 1, [])
            assert sorted(each["name"] for each in host.get("endpoints")) == ["host1", "host3", "host4"]
    wait_for("the blocks are handed back", MEET_S, lambda: owners(first) == {"host1", "host3", "host4"})
    for host in honest:
        host.wait_in_sync()
        wait_for(f"{host.name} is well", MEET_S, lambda host=host: host.status()["health"] == [])
        with promise("an expelled host is shut out"):
            assert thief.address not in host.run("nft", "list", "ruleset").stdout
    no_ping_is_lost([(web, db), (db, cache), (cache, web)])
    assert says(thief, "is not admitted").endswith("meshctl join TOKEN")
    with promise("an expelled host is shut out"):
        assert primary(first) not in (thief.dir / "state" / "keyring").read_text().split(":")[0]
    notes = [
        line.split()[-1] for line in first.meshctl("members", "--all").stdout.splitlines() if "host2" in line
    ]
    assert sorted(notes) == ["expelled", "not-admitted"]

    assert thief.json("join", first.json("token")["token"])["members"], "a token made afterwards admits it"
    together(*lab.hosts)


@pytest.mark.remedy("withdrawn-networks")
def test_an_endpoint_in_a_withdrawn_subnet_is_reported_until_it_is_attached_again(lab: Lab) -> None:
    first, thief, unaware, fourth = lab.hosts
    unaware.json("network", "create", "blue", "--subnet", "10.50.0.0/24")
    web = container(first, "blue")
    together(*lab.hosts)
    plug(first, False)
    wait_failed(thief, "host1")
    first.json("expel", "host2", "--offline", "host3", "--offline", "host4")
    thief.json("network", "update", "blue", "--add-subnet", "10.99.0.0/24", "--retire-subnet", "10.50.0.0/24")
    db = container(unaware, "blue", "db")
    assert db.endpoint["ips"][0].startswith("10.99.0.")

    plug(first, True)
    assert says(unaware, "db: the subnet was withdrawn").endswith("detach and attach it")
    together(first, unaware, fourth)
    assert fourth.json("expel", "host2")["unconfirmed"] == []
    unaware.json("detach", "blue", "--endpoint", "db")
    endpoint = unaware.json("attach", "blue", "--netns", f"/run/netns/{db.ns}", "--name", "db")
    wait_for("the alarm ends", MEET_S, lambda: "withdrawn" not in str(unaware.status()["health"]))
    together(first, unaware, fourth)
    no_ping_is_lost([(web, Attached(unaware, db.ns, endpoint))])


@pytest.mark.remedy("operators", "invitation")
def test_hosts_get_back_in_after_the_key_and_the_operator_have_changed(lab: Lab) -> None:
    first, emptied, off, thief = lab.hosts
    off.stop()
    replaced = first.json("key", "operator", "--replace")
    (lab.dir / "operator-code").write_text(replaced["code"])
    trust = printed(emptied, "different operator keys.* does not belong to your code: (.*)")
    for host in (emptied, thief):
        run(host, trust.replace("KEY", replaced["key"]))
    wait_for("the warning ends", MEET_S, lambda: "operator keys" not in str(emptied.status()["health"]))
    first.json("expel", "host4", "--leave-out", "--offline", "host3")
    wait_for("an honest daemon ends", MEET_S, lambda: not thief.alive)

    emptied.stop()
    reinstall(emptied)
    emptied.start()
    join = printed(emptied, "get a new token with `meshctl token` on a member, then run here: (.*)")
    run(emptied, join.replace("TOKEN", first.json("token")["token"]))
    off.start()
    show, trust = printed(
        off, "does not trust .*; `(.*)` on a member shows the correct key; then run here: (.*)"
    )
    run(off, trust.replace("KEY", re.search("[0-9a-f]{64}", run(first, show))[0]))
    together(first, emptied, off)
    first.json("network", "create", "blue")
    web, db, cache = (container(host, "blue") for host in (first, emptied, off))
    for host in (first, emptied, off):
        host.wait_rows(web.mac, db.mac, cache.mac)
        wait_for(f"{host.name} is well", MEET_S, lambda host=host: host.status()["health"] == [])
    no_ping_is_lost([(web, db), (db, cache), (cache, web)])


def test_a_forgotten_host_gets_no_later_key_and_still_stops(lab: Lab) -> None:
    first, *_, forgotten = lab.hosts
    forgotten.kill()
    wait_failed(first, "host4")
    first.json("forget", "host4", "--fenced")
    new = first.json("key", "rotate")[1]["id"]
    forgotten.begin()
    wait_for("it ends", MEET_S, lambda: not forgotten.alive)
    assert "this host was forgotten" in forgotten.log.read_text()
    with promise("a forgotten host gets no later key"):
        assert f"{new}:" not in (forgotten.dir / "state" / "keyring").read_text()
