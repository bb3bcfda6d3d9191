"""Hosts join by names, whenever these get their addresses, and a resolver that does not answer holds up nothing."""

from collections.abc import Iterator

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.labtools import reinstall

SILENT = "192.0.2.250"  # nobody's address on the LAN


@pytest.fixture
def newcomer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    """A host that knows nobody, and whose name server does not answer."""
    lab = Lab.up(2, tmp_path_factory.mktemp("names") / "lab")
    try:
        host = lab.hosts[1]
        host.stop()
        reinstall(host)
        write(host, f"nameserver {SILENT}", "/etc/resolv.conf")
        yield host
    finally:
        lab.down()


def write(host: Host, line: str, file: str, how: str = ">") -> None:
    done = host.run("sh", "-c", f'echo "$0" {how}{file}', line)
    assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_a_host_joins_by_a_name_that_gets_its_address_later(newcomer: Host) -> None:
    newcomer.configure(gossip={"seeds": ["first.example:7947", "gone.example"]})
    newcomer.start()
    newcomer.json("network", "create", "alone")
    wait_for(
        "it says which names are not found",
        60,
        lambda: any(
            "first.example (" in line and "gone.example (" in line for line in newcomer.status()["health"]
        ),
    )
    write(newcomer, "192.0.2.1 first.example", "/etc/hosts", ">>")
    newcomer.wait_alive(2)
    wait_for(
        "only the other name is told",
        60,
        lambda: [line.count(".example (") for line in newcomer.status()["health"] if "seeds" in line] == [1],
    )
