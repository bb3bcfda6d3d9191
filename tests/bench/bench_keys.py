"""How fast an expulsion and a key rotation reach every host. Prints; asserts nothing.

    python tests/bench/bench_keys.py [--hosts 16] [--simulated 1000]

Real daemons are timed from the request until the last one has reported the event. The simulated cluster runs
the shipped core in virtual time; 1,000 hosts take some minutes and 3 GB. 0 skips a part.

The simulated latency is 0.5 ms. The manual has one run of each part.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "sim"))

from world import preloaded

from meshctl.client import Client
from meshctl.lab.cluster import Lab
from meshctl.lab.host import OPERATOR_CODE, Host, wait_for
from meshctl.namespaces.process import signals_raised
from meshctl.setup import operator

WITHIN_S = 60.0


def last_to_report(hosts: list[Host], kind: str, since: float) -> float:
    """Return the seconds until all hosts had reported an event of this kind."""

    def first(host: Host) -> float | None:
        return next(
            (each["time"] for each in host.events() if each["kind"] == kind and each["time"] > since), None
        )

    wait_for(kind, WITHIN_S, lambda: all(map(first, hosts)))
    return max(first(host) or 0.0 for host in hosts) - since


def real(count: int) -> None:
    """Expel one of ``count`` real daemons."""
    with tempfile.TemporaryDirectory() as folder:
        lab = Lab.up(count, Path(folder) / "lab")
        try:
            *others, thief = lab.hosts
            code, draft = (lab.dir / OPERATOR_CODE).read_text(), others[0].get("expel", thief.name)
            body = {
                "host": draft["id"], "number": draft["number"],
                "signature": operator.sign(code, draft["text"]),
                "roll": draft["roll"], "roll_signature": operator.sign(code, draft["roll_text"]),
            }  # fmt: skip
            began = time.time()
            Client(str(others[0].socket)).post("expel", body=body)
            time.sleep(3)  # asking the daemons would slow them down
            refused, rotated = (
                last_to_report(others, kind, began) for kind in ("host-forgotten", "key-rotated")
            )
            print(
                f"{count} daemons: all refuse the expelled host after {refused:.2f} s, have the key "
                f"after {rotated:.2f} s"
            )
        finally:
            lab.down()


def simulated(count: int) -> None:
    """Rotate the key of ``count`` simulated hosts, then expel one."""
    world = preloaded(1, count)
    world.run(1.1)
    first, *others, thief = world.hosts

    def have_key() -> bool:
        return all(host.ring.primary == first.node.ring.key for host in others)

    world.rotate(first)
    print(
        f"{count} simulated hosts: all send with a new key after {world.run_until(have_key, WITHIN_S):.2f} s"
    )
    world.expel(first, thief.id)
    refused = world.run_until(lambda: all(thief.id in host.node.sealer.expelled for host in others), WITHIN_S)
    rotated = refused + world.run_until(have_key, WITHIN_S)
    print(
        f"{count} simulated hosts: all refuse the expelled host after {refused:.2f} s, have the key "
        f"after {rotated:.2f} s"
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", type=int, default=16)
    parser.add_argument("--simulated", type=int, default=1000)
    arguments = parser.parse_args()
    with signals_raised():
        if arguments.hosts:
            real(arguments.hosts)
        if arguments.simulated:
            simulated(arguments.simulated)
