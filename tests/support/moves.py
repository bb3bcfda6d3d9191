"""Helpers for moving a network with real containers to another subnet."""

from meshctl.lab.host import wait_for
from tests.support import advice


def update_words(network, old, *new):
    """Return meshctl's arguments that move a network."""
    return ("network", "update", network, f"--retire-subnet={old}", *(f"--add-subnet={each}" for each in new))


def remaining(host, network):
    """Return what still has an old address, by name."""
    return {each["name"]: each for each in host.get("networks", network)["remaining"]}


def wait_remaining(hosts, network, *names):
    """Wait until all hosts list exactly these names as having an old address."""
    wait_for(
        f"only {names} remain in {network}",
        60,
        lambda: all(remaining(host, network).keys() == {*names} for host in hosts),
    )


def follow_actions(lab, network, *names):
    """Type the actions that `network inspect` prints for these names."""
    found = remaining(lab.hosts[0], network)
    for each in map(found.__getitem__, names):
        advice.run(lab.host(each["host"]) if each["host"] else lab.hosts[0], each["action"])


def wait_well(hosts):
    """Wait until no host reports a problem."""
    for host in hosts:
        try:
            wait_for(
                f"all is well on {host.name}", 60, lambda host=host: not host.meshctl("status").returncode
            )
        except Exception as error:
            error.add_note(host.meshctl("status").stdout + host.meshctl("diff").stdout)
            raise
