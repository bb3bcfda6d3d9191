"""The LAN of the lab tests for macvlan and ipvlan networks."""

from meshctl.lab import wires
from meshctl.lab.host import Host

GATEWAY = wires.address(wires.GATEWAY_NUMBER)
GATEWAY6 = wires.address(wires.GATEWAY_NUMBER, 6)
YARD = (
    *("-d", "macvlan", "--subnet", "192.0.2.0/24", "--gateway", GATEWAY, "--ip-range", "192.0.2.64/26"),
    *("--subnet", "2001:db8::/64", "--gateway", GATEWAY6),
)


def links(host: Host) -> set[str]:
    return set(host.run("ls", "/sys/class/net").stdout.split())


def refused(host: Host, *args: str) -> str:
    done = host.meshctl(*args)
    assert (done.returncode, done.stdout) == (1, ""), done
    assert len(done.stderr.splitlines()) <= 2, done.stderr
    return done.stderr
