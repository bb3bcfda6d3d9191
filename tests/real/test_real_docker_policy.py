"""Network policy with real Docker, whose labels arrive only after a container has started."""

import pytest

from meshctl.lab.host import SETTLE_S, wait_for

pytestmark = pytest.mark.long


@pytest.mark.conforms("docker", "network policy")
@pytest.mark.ci_docker
def test_a_container_is_closed_until_its_labels_have_arrived(engines):
    engine, host = engines[0], engines[0].host
    host.json("network", "create", "blue")
    engine.join("blue")
    host.json("policy", "isolate", "blue", "--select", "app=db")
    for name in ("db", "cache"):
        engine.run(name, "blue", "--label", f"meshd.label.app={name}")

    def reachable():
        ping = ("run", "blue", "--", "ping", "-c", "1", "-W", "1")
        return [
            name for name in ("db", "cache") if not host.meshctl(*ping, engine.ip(name, "blue")).returncode
        ]

    assert [each["labels_pending"] for each in host.get("endpoints")] == [True, True]
    assert reachable() == []
    with engine.names_are_read():
        wait_for("the labels open the container that is not isolated", SETTLE_S, reachable)
        assert reachable() == ["cache"]
    engine.well("rm", "-f", "db", "cache")
