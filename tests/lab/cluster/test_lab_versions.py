"""Hosts of this version and of the next in one cluster, and back: all hold the same, and what only the next one
understands is still there when it runs again.

The next version is a copy of the package with more of everything that may be added: fields at the end of bodies, a kind,
a local kind, a message.
"""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.files import ROOT
from meshctl.lab.host import SETTLE_S, Host, wait_for
from meshd.core.state.store import Store
from meshd.model import FIRST_LOCAL_KIND, Item, Key, Kind, Opaque
from meshd.system.storage.bootcopy import build_store_from_entries
from meshd.system.storage.journal import Journal
from tests.lab.labtools import Attach, NewNetwork

pytestmark = pytest.mark.long

POLICY, OWN_POLICY = 31, 99
"""Kinds that this version does not know, the second never gossiped."""

MORE = {
    "model/__init__.py": f"""
class MemberFacts(MemberFacts, frozen=True, array_like=True, gc=False):
    zone: Short = ""

class HostFacts(HostFacts, frozen=True, array_like=True, gc=False):
    power: U32 = 0

class Network(Network, frozen=True, array_like=True):
    note: Short = ""

class Endpoint(Endpoint, frozen=True, array_like=True, gc=False):
    weight: U32 = 0

class Policy(Extensible, frozen=True, array_like=True, gc=False):
    text: Short

LIVE_BODY |= {{
    Kind.MEMBER: MemberFacts, Kind.HOST: HostFacts, Kind.NETWORK: Network, Kind.LOCAL_NETWORK: Network,
    Kind.ENDPOINT: Endpoint, Kind.LOCAL_ENDPOINT: Endpoint, {POLICY}: Policy, {OWN_POLICY}: Policy,
}}
""",
    "messages.py": """
class Poke(msgspec.Struct, frozen=True, array_like=True, tag=99):
    text: Short

MESSAGE_TYPES = (*MESSAGE_TYPES, Poke)
""",
    "core/state/networks/request.py": """
_plan_network = plan_network

def plan_network(*args, **named):
    return msgspec.structs.replace(_plan_network(*args, **named), note="new")
""",
    "features/endpoints/attach.py": """
import msgspec

_build_old_records = _build_records

def _build_records(*args):
    new = _build_old_records(*args)
    return new._replace(endpoint=msgspec.structs.replace(new.endpoint, weight=5))
""",
    "features/hosts/ownaddress.py": """
_host_facts = host_facts

def host_facts(*args, **named):
    return msgspec.structs.replace(_host_facts(*args, **named), power=9)
""",
    "startup.py": """
import functools

MemberFacts = functools.partial(MemberFacts, zone="rack9")
""",
    "daemon.py": f"""
from meshd.messages import Poke
from meshd.model import Item, Policy, Version

_try_ensure_default_bridge = try_ensure_default_bridge

async def try_ensure_default_bridge(cluster):
    await _try_ensure_default_bridge(cluster)
    for kind in ({POLICY}, {OWN_POLICY}):
        if cluster.store.get(kind, cluster.me) is None:
            await cluster.writer.commit([Item(kind, cluster.me, Version(0, 1, cluster.me), Policy("new"))])
    for host in set(cluster.alive()) - {{cluster.me}}:
        cluster.peers.send(host, [Poke("hello")])
""",
}


@pytest.fixture
def newer(lab3: Lab) -> Iterator[Path]:
    folder = ROOT / f"newer-{lab3.id}"
    installed = Path(__file__).parents[3] / "meshd"
    shutil.copytree(installed, folder / "meshd", ignore=shutil.ignore_patterns("*.pyc.*"))
    for name, more in MORE.items():
        with (folder / "meshd" / name).open("a") as file:
            file.write(more)
    yield folder / "meshd"
    shutil.rmtree(folder)


def kept(host: Host) -> Store:
    """What is on a host's disk, read from a copy."""
    with tempfile.TemporaryDirectory() as folder:
        for name in ("journal", "snapshot"):
            if (host.dir / "state" / name).exists():
                shutil.copy(host.dir / "state" / name, folder)
        journal = Journal(Path(folder))
        try:
            return build_store_from_entries(journal.load(), b"secret")
        finally:
            journal.close()


def told(item: Item) -> Any:
    """What an item says, without the defaults that a newer host writes at the end of an older one's."""
    body: Any = item.body
    rest = getattr(body, "rest", ())
    while rest and not rest[-1]:
        rest = rest[:-1]
    return item.version, msgspec.structs.replace(body, rest=rest) if getattr(body, "rest", ()) else body


def alike(*hosts: Host) -> bool:
    """Whether these hosts hold the same, body for body: their digests tell of versions only."""
    found: list[dict[Key, Any]] = [
        {item.key: told(item) for item in kept(host).everything() if item.kind < FIRST_LOCAL_KIND}
        for host in hosts
    ]
    return all(each == found[0] for each in found)


def extra(host: Host, kind: Kind) -> list[tuple[Any, ...]]:
    """What each item of a kind says that this version does not know."""
    return sorted(told(item)[1].rest for item in kept(host).live(kind))


def test_hosts_of_two_versions_hold_the_same_and_a_rollback_loses_nothing(
    lab3: Lab, newer: Path, new_network: NewNetwork, attach: Attach
) -> None:
    one, two, three = lab3.hosts
    for host in (two, three):
        host.stop()
        host.start(newer)
    for host in lab3.hosts:
        host.wait_alive(3)
    blue = new_network(host=two)
    for host in lab3.hosts:
        attach(host, blue)
    one.json("network", "update", blue, "--label", "team=x", "--add-subnet", "10.77.0.0/24")
    three.kill()
    for host in (one, two):
        wait_for(
            f"{host.name} sees host3 failed",
            60,
            lambda h=host: "failed" in {m["state"] for m in h.get("members") if m["name"] == "host3"},
        )
    wait_for("the older and the newer host hold the same", SETTLE_S, lambda: alike(one, two))
    assert extra(one, Kind.MEMBER) == [(), ("rack9",), ("rack9",)]

    two.stop()
    for host in (two, three):
        host.start()
        host.json("drain")
        host.json("undrain")
    for host in lab3.hosts:
        host.wait_alive(3)
        host.wait_in_sync()
    wait_for("all hold the same after the rollback", SETTLE_S, lambda: alike(*lab3.hosts))
    assert extra(one, Kind.HOST) == [(), (9,), (9,)]
    assert extra(one, Kind.NETWORK) == [("new",)]
    assert extra(one, Kind.ENDPOINT) == [(), (5,), (5,)]
    assert extra(one, Kind.MEMBER) == [(), (), ()], (
        "an older version cannot do what the newer one said it could"
    )
    for host in (two, three):
        own = kept(host).get(OWN_POLICY, bytes.fromhex(host.status()["host"]["id"]))
        assert own is not None
        assert isinstance(own.body, Opaque)
