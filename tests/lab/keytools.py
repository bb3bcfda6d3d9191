"""What the tests of keys, tokens and expulsions share."""

from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, Host, wait_for
from tests.lab.labtools import reinstall

MEET_S = 90.0


def primary(host: Host) -> str:
    return str(host.status()["keys"]["primary"])


def all_use(hosts: list[Host], key: str) -> None:
    wait_for(f"all send with key {key}", SETTLE_S, lambda: {primary(host) for host in hosts} == {key})


def alive(host: Host) -> list[str]:
    return sorted(each["name"] for each in host.get("members") if each["state"] == "alive")


def together(*hosts: Host) -> None:
    """Wait until these hosts, and no others, see each other alive and hold the same records under one key."""
    names = sorted(host.name for host in hosts)

    def agree() -> bool:
        same = len({(host.status()["digest"], primary(host)) for host in hosts}) == 1
        return same and all(alive(host) == names for host in hosts)

    wait_for(f"{', '.join(names)} agree", MEET_S, agree)


def says(host: Host, words: str) -> str:
    """Wait until a line of the host's health has these words, and return it."""

    def lines() -> list[str]:
        return [line for line in host.status()["health"] if words in line]

    wait_for(f"{host.name} says {words!r}", MEET_S, lambda: bool(lines()))
    return lines()[0]


def set_up_anew(host: Host, token: str) -> None:
    """Give a stopped host no files but those that `meshctl join` writes."""
    reinstall(host)
    for path in (host.dir / "etc").iterdir():
        path.unlink()
    host.lab._write_config(host, "join", token)


def plug(host: Host, plugged: bool) -> None:
    """Connect a host to the LAN, or cut it off without its interface going down."""
    where = ("master", wires.LAN_BRIDGE) if plugged else ("nomaster",)
    wires.ip("-n", host.lab.lan, "link", "set", f"p{host.number}", *where)
