"""Keys, tokens and expulsions while a cluster is upgraded host by host from the release before rolls.

The earlier daemon and meshctl are that release's own code.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host
from tests.lab.keytools import primary, says, set_up_anew, together
from tests.lab.labtools import reinstall, released_json, released_package

pytestmark = pytest.mark.long

BEFORE_ROLLS = "0.1.0 (second)"


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    lab = Lab.up(5, tmp_path / "lab", bare=True)
    yield lab
    lab.down()


@pytest.fixture
def old(lab: Lab) -> Iterator[Path]:
    with released_package(lab, BEFORE_ROLLS) as package:
        yield package


def old_setup(old: Path, host: Host, *command: str) -> Any:
    """Set a host up and start it, all with the earlier release."""
    reinstall(host)
    for path in (host.dir / "etc").iterdir():
        path.unlink()
    options = "--name", host.name, "--bind", host.address, "--config-dir", str(host.dir / "etc")
    answer = released_json(old, host, *command, *options)
    host.configure(gossip={"keyring": "/etc/meshd/keyring"})
    host.start(old)
    return answer


def switch(host: Host, package: Path | None = None) -> None:
    host.stop()
    host.start(package)


def overlays(host: Host) -> list[str]:
    return [each["name"] for each in host.get("networks") if each["driver"] == "overlay"]


def test_a_cluster_is_upgraded_host_by_host(lab: Lab, old: Path) -> None:
    one, two, three, four, five = lab.hosts
    made = old_setup(old, one, "init")
    (lab.dir / "operator-code").write_text(made["operator_code"])
    for host in (two, three, four):
        old_setup(old, host, "join", made["token"])
    together(one, two, three, four)
    outdated = released_json(old, one, "token", "--expires", "1h")["token"]
    released_json(old, four, "network", "create", "before")
    released_json(old, one, "expel", "host4")
    together(one, two, three)
    four.stop()
    valid = released_json(old, one, "token", "--expires", "1h")["token"]

    # The first upgraded host keeps its keyring, the expulsion and the token that was made after it.
    key = primary(one)
    switch(one)
    together(one, two, three)
    assert primary(one) == key
    assert [each["name"] for each in one.get("members") if each["expelled"]] == ["host4"]
    set_up_anew(four, outdated)
    four.start()
    says(four, "the token is older than")
    four.stop()
    old_setup(old, five, "join", valid)
    together(one, two, three, five)

    # It expels with a roll, and names the hosts that do not enforce it. They follow the new key and go on
    # working, but are too old to confirm that.
    assert "no confirmation from host2, host3" in one.meshctl("expel", "host5").stderr
    done = one.meshctl("expel", "host5", "--offline", "host2", "--offline", "host3")
    assert re.search("warning: not upgraded: host2, ?host3;", done.stderr), done.stderr
    together(one, two, three)
    five.stop()
    released_json(old, two, "network", "create", "unsigned")
    one.json("network", "create", "signed")
    two.wait_network("signed")
    released_json(old, two, "network", "update", "signed", "--label", "by=old")
    released_json(old, three, "key", "rotate")
    old_setup(old, five, "join", released_json(old, one, "token", "--once")["token"])
    together(one, two, three, five)

    # Hosts that were old when the roll was made have their records accepted once they are upgraded.
    for host in (two, three, five):
        switch(host)
        together(one, two, three, five)
        host.json("network", "create", f"by-{host.name}")
    expected = ["before", "by-host2", "by-host3", "by-host5", "signed", "unsigned"]
    together(one, two, three, five)
    assert [overlays(host) for host in (one, two, three, five)] == [expected] * 4
    assert three.get("networks", "signed")["labels"] == {"by": "old"}
    expelled = two.json("expel", next(each["id"] for each in two.get("members") if each["name"] == "host3"))
    assert expelled["not_upgraded"] == []
    together(one, two, five)
