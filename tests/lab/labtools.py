"""What the lab's tests share: an endpoint's namespace as a value, pings over every family."""

import compileall
import itertools
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.files import ROOT
from meshctl.lab.host import Host, wait_for
from meshctl.lab.ping import Ping
from tests.support import releases


@dataclass(frozen=True)
class Attached:
    """A namespace with an endpoint. ``v4``, ``v6``: its first address of the family, or ""."""

    host: Host
    ns: str
    endpoint: dict[str, Any]

    @property
    def name(self) -> str:
        return str(self.endpoint["name"])

    @property
    def mac(self) -> str:
        return str(self.endpoint["mac"])

    @property
    def devices(self) -> str:
        """What the names of its network's devices end in (meshd/core/plan/names.py)."""
        return str(self.host.get("networks", self.endpoint["network"])["id"][:8])

    @property
    def port(self) -> str:
        """The name of its bridge port."""
        return f"mh{self.endpoint['id'][:8]}"

    @property
    def path(self) -> str:
        return f"/run/netns/{self.ns}"

    @property
    def ips(self) -> list[str]:
        return [ip.partition("/")[0] for ip in self.endpoint["ips"]]

    @property
    def v4(self) -> str:
        return next((ip for ip in self.ips if ":" not in ip), "")

    @property
    def v6(self) -> str:
        return next((ip for ip in self.ips if ":" in ip), "")


Attach = Callable[..., Attached]
"""``attach(host, network, *flags)``: see conftest.py."""

NewNetwork = Callable[..., str]
"""``new_network(*flags, host=None, name="")``: see conftest.py."""


def long_except(cases: Collection[object], *quick: object) -> list[object]:
    """Return a test's parameters, of which `make test` runs only the ``quick`` ones. The others are `long`."""
    assert all(case in cases for case in quick)
    return [pytest.param(case, marks=() if case in quick else pytest.mark.long) for case in cases]


STATE_FILES = ("journal", "snapshot", "journal.prev", "snapshot.prev")


def lose_state(host: Host) -> None:
    """Take away all that a host's daemon, which does not run, has stored of its state."""
    for name in STATE_FILES:
        (host.dir / "state" / name).unlink(missing_ok=True)
    shutil.rmtree(host.dir / "run" / "state")


def put_back(backup: Path, state: Path) -> None:
    """Copy the files of a backup into a state_dir."""
    owner = state.stat()
    for name in STATE_FILES:
        if (backup / name).exists():
            shutil.copy(backup / name, state / name)
            os.chown(state / name, owner.st_uid, owner.st_gid)


def reinstall(host: Host) -> None:
    """Empty the state_dir of a host whose daemon does not run. The boot's copy goes too, as at a reboot."""
    for old in (
        host.dir / "state"
    ).iterdir():  # not the folder itself, which is mounted for the host's daemon
        shutil.rmtree(old) if old.is_dir() else old.unlink()
    shutil.rmtree(host.dir / "run" / "state", ignore_errors=True)


DELETE_GUARDS = (
    "for dev in $(ip -o link | grep -oE ' mox?[0-9a-f]{8}'); do tc qdisc del dev $dev clsact; done"
)


@contextmanager
def released_package(lab: Lab, release: str = releases.FIRST) -> Iterator[Path]:
    """Have the released version's package where a lab's daemons can read it: ``host.start(package)``. Its commands are in
    ``cli`` beside it."""
    folder = ROOT / f"released-{lab.id}-{secrets.token_hex(4)}"
    begin = Host.begin

    def begin_unguarded(host: Host, package=None, manager=None) -> None:
        """A release that is too old for a rollback neither serves the network guard's filters nor deletes them."""
        if package and not (package / "core/plan/barrier.py").exists():
            host.run("sh", "-c", DELETE_GUARDS)
        begin(host, package, manager)

    try:
        releases.unpack(release, folder, "meshd", "cli")
        compileall.compile_dir(folder / "meshd", quiet=1)  # the daemons' user cannot cache bytecode here
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Host, "begin", begin_unguarded)
            yield folder / "meshd"
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def released_json(package: Path, host: Host, *words: str) -> Any:
    """Run a release's own ``meshctl -o json WORDS`` on a host, and return the document.

    The daemon of a release before the previous one may refuse the requests of this version's meshctl.
    """
    command = ("env", f"PYTHONPATH={package.with_name('cli')}", sys.executable, "-m", "meshctl")
    done = host.run(*command, "-o", "json", *words)
    assert done.returncode == 0, f"{host.name}: meshctl {' '.join(words)}: {done.stderr}"
    return json.loads(done.stdout)


ETHTOOL = Path(__file__).parents[1] / "ethtool.py"


def switch(ns: str, device: str, command: int, value: int) -> None:
    """Turn on or off what a device is left to do (tests/ethtool.py)."""
    argv = [sys.executable, str(ETHTOOL), device, str(command), str(value)]
    subprocess.run(["ip", "netns", "exec", ns, *argv], check=True)


LATE_S = 5
"""On a busy machine a reply is late, above all one that wireguard-go carries."""


def no_ping_is_lost(pairs: list[tuple[Attached, Attached]], count: int = 3) -> None:
    """Ping over every family of each pair at once; the first request counts like every other."""
    running = [(a, b, ip, Ping(a.ns, ip, count=count, within_s=LATE_S)) for a, b in pairs for ip in b.ips]
    results = [(a.name, b.name, ip, ping.result()) for a, b, ip, ping in running]
    assert [(a, b, ip, r.lost, r.sent) for a, b, ip, r in results if r.lost] == []
    assert all(r.sent == count for *_, r in results)


PING_EVERY_MS = 10
MONITORS = (("bridge", "monitor", "fdb"), ("ip", "monitor", "link", "neigh", "address"))
OURS = re.compile(r"\bm[ovbh]x?[0-9a-f]{8}\b")

EXPECTED = re.compile(r"Deleted (\d+: mp|ff02::|.* lladdr .* STALE)")
"""The end of an endpoint's link that goes to its namespace, and neighbours that the kernel adds and ages out."""


@contextmanager
def monitored(host: Host, *command: str) -> Iterator[list[str]]:
    """Run an iproute2 monitor on a host; its lines, of all that happens while the body runs, are in the list afterwards."""
    lines: list[str] = []
    what, argv = f"{' '.join(command)} on {host.name}", host.argv("stdbuf", "-oL", *command)
    with tempfile.TemporaryFile("w+") as said:
        with subprocess.Popen(
            argv, stdin=subprocess.DEVNULL, stdout=said, stderr=subprocess.STDOUT
        ) as process:
            try:
                wait_for(f"{what} listens", 25, lambda: has_read_all(process.pid))
                yield lines
                wait_for(f"{what} has read all", 25, lambda: has_read_all(process.pid))
            finally:
                process.kill()
        said.seek(0)
        lines += said.read().splitlines()


def has_read_all(pid: int) -> bool:
    """Say whether a monitor has subscribed to the kernel's events, and sleeps with none of them unread."""
    rows = [row.split() for row in Path(f"/proc/{pid}/net/netlink").read_text().splitlines()[1:]]
    unread = [int(rmem) for _, _, port, groups, rmem, *_ in rows if port == str(pid) and int(groups, 16)]
    asleep = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "S"
    return asleep and unread == [0]


@contextmanager
def nothing_is_deleted(*hosts: Host) -> Iterator[None]:
    """Listen in the hosts' namespaces while the body runs, with iproute2: no row, address or device of ours may be deleted."""
    with ExitStack() as stack:
        listening = [
            (host.name, stack.enter_context(monitored(host, *command)))
            for host, command in itertools.product(hosts, MONITORS)
        ]
        yield
    told = [
        (name, line.strip())
        for name, lines in listening
        for line in lines
        if line.startswith("Deleted") and OURS.search(line) and not EXPECTED.search(line)
    ]
    assert told == [], told


@contextmanager
def pings_between(*attached: Attached) -> Iterator[None]:
    """Ping every 10 ms between all of them while the body runs; none may be lost."""
    pairs = [(a, b, ip) for a, b in itertools.permutations(attached, 2) for ip in b.ips]
    running = [Ping(a.ns, ip, every_ms=PING_EVERY_MS) for a, _, ip in pairs]
    try:
        yield
    finally:
        results = [each.result() for each in running]
    lost = {(a.name, ip): (r.lost, r.sent) for (a, _, ip), r in zip(pairs, results, strict=True) if r.lost}
    assert lost == {}, lost
    assert all(result.sent > 0 for result in results)


@contextmanager
def undisturbed(hosts: Sequence[Host], *attached: Attached) -> Iterator[None]:
    """No ping between the endpoints is lost while the body runs, and nothing of ours is deleted on ``hosts``."""
    with nothing_is_deleted(*hosts), pings_between(*attached):
        yield
