"""The ring key changes under running daemons; a host that is not trusted any more is thrown out; tokens that end."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from meshctl.errors import Failed
from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, Host, wait_for
from meshctl.setup import operator
from tests.lab.keytools import all_use, primary, says, set_up_anew
from tests.support.safety import promise


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    lab = Lab.up(5, tmp_path_factory.mktemp("keys") / "lab")
    yield lab
    lab.down()


def test_a_rotation_reaches_all_without_a_suspicion_and_outlives_a_kill(lab: Lab) -> None:
    first, *_, last = lab.hosts
    before = primary(first)
    listed = last.json("key", "rotate")
    assert [each["state"] for each in listed] == ["primary", "installed"]
    new = listed[1]["id"]
    all_use(lab.hosts, new)
    wait_for(
        "all are known to send with it", SETTLE_S, lambda: first.get("keys")[0]["hosts"] == len(lab.hosts)
    )
    assert [(each["id"], each["state"]) for each in first.json("key", "list")] == [
        (new, "primary"),
        (before, "retired"),
    ]
    assert [event for host in lab.hosts for event in host.events() if event["kind"] == "member-failed"] == []
    first.kill()
    first.start()
    first.wait_alive(len(lab.hosts))
    assert primary(first) == new
    told = [event for host in lab.hosts[1:] for event in host.events()]
    assert "key-rotated" in {event["kind"] for event in told}
    # On a busy machine, the restart can take longer than the detection of a failure.
    assert {event["host"] for event in told if event["kind"] == "member-failed"} <= {first.name}


def joins(lab: Lab, host: Host, token: str) -> Any:
    """Begin the daemon of a host without state with this token."""
    set_up_anew(host, token)
    host.start()


def refusal(host: Host) -> str:
    """What a host says of the token that it came with."""
    return next((line for line in host.status()["health"] if line.startswith("the token ")), "")


def test_a_token_for_one_host_lets_in_one_and_says_so_to_the_next(lab: Lab) -> None:
    inviting, *_, fourth, fifth = lab.hosts
    fifth.json("leave")
    wait_for("it has ended", SETTLE_S, lambda: not fifth.alive)
    token = inviting.json("token", "--once")["token"]
    joins(lab, fifth, token)
    fifth.wait_alive(len(lab.hosts))
    assert primary(fifth) == primary(inviting)
    wait_for("they hold the same", SETTLE_S, lambda: fifth.status()["digest"] == inviting.status()["digest"])
    fourth.json("leave")
    wait_for("it has ended", SETTLE_S, lambda: not fourth.alive)
    joins(lab, fourth, token)
    wait_for("it is refused", SETTLE_S, lambda: refusal(fourth) != "")
    assert "is single-use, and another host has already joined with it" in refusal(fourth)
    fourth.stop()
    late = inviting.json("token", "--expires", "1s")["token"]
    time.sleep(1)
    joins(lab, fourth, late)
    wait_for("it is refused", SETTLE_S, lambda: refusal(fourth) != "")
    assert "has expired" in refusal(fourth)
    fourth.stop()

    leaked = inviting.json("token", "--expires", "1h")
    listed = [(each["id"], each["host"]) for each in fifth.json("token", "ls") if each["kind"] != "shared"]
    assert listed == [(leaked["id"], "host1")]
    assert fifth.json("token", "revoke", leaked["token"])["state"] == "revoked"
    joins(lab, fourth, leaked["token"])
    assert says(fourth, "the token was revoked").endswith("meshctl join TOKEN")
    assert fourth.json("join", inviting.json("token", "--once")["token"])["members"]
    fourth.wait_alive(len(lab.hosts))
    assert refusal(fourth) == ""


def names(host: Host) -> set[str]:
    """Who is in the cluster, as this host knows."""
    return {each["name"] for each in host.get("members", all="0")}


def test_an_expelled_host_is_refused_by_all_and_its_endpoints_go(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, thief, *others = lab.hosts
    code = (lab.dir / "operator-code").read_text()
    first.json("network", "create", "blue")
    thief.wait_network("blue")
    path = f"/run/netns/{lab.container('stolen')}"
    endpoint = thief.json("attach", "blue", "--netns", path, "--name", "web")
    wait_for(
        "it is known", SETTLE_S, lambda: any(each["id"] == endpoint["id"] for each in second.get("endpoints"))
    )
    address = thief.address
    assert address in first.run("nft", "list", "ruleset").stdout
    (lab.dir / "operator-code").write_text(operator.new_code(bytes(15)))
    with pytest.raises(
        Failed, match="this code does not match the operator key that this host trusts; nothing was changed"
    ):
        thief.json("expel", "host1")
    (lab.dir / "operator-code").write_text(code)
    before = primary(first)
    expelled = second.json("expel", "host3")
    assert (expelled["name"], expelled["not_upgraded"]) == ("host3", [])
    through = {each["name"]: each["through"] for each in expelled["staying"]}
    assert through == {"host1": "", "host2": "host1", "host4": "host1", "host5": "host1"}
    honest = [first, second, *others]
    for host in honest:
        wait_for(
            "it is out",
            SETTLE_S,
            lambda host=host: "host3" not in names(host),
        )
        wait_for("there is another key", SETTLE_S, lambda host=host: primary(host) != before)
    assert {primary(host) for host in honest} == {primary(first)}
    assert not any(each["id"] == endpoint["id"] for host in honest for each in host.get("endpoints"))
    wait_for(
        "its frames are refused", SETTLE_S, lambda: address not in first.run("nft", "list", "ruleset").stdout
    )
    wait_for("an honest daemon ends", 60, lambda: not thief.alive)
    keyring = Path(thief.dir / "state" / "keyring").read_text()
    with promise("an expelled host is shut out"):
        assert not any(primary(first) in line for line in keyring.splitlines())
