"""Restoring a backup does not open an isolated endpoint that is still running."""

import shutil
from contextlib import closing

import pytest

from meshctl.lab.host import wait_for
from tests.lab.labtools import lose_state, put_back
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, Server, ask

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def restore(host, backup):
    host.stop()
    lose_state(host)
    put_back(backup, host.dir / "state")
    host.start()


def reaches(source, to):
    return ask(source.ns, to.v4, 8000)[0] == "server"


def is_dropped(source, to):
    return ask(source.ns, to.v4, 8000, seconds=SILENCE_S) == "TimeoutError"


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
def test_a_rule_that_was_removed_after_the_backup_stays_removed(lab2, new_network, attach, tmp_path, driver):
    host, other = lab2.hosts
    network = new_network("--driver", driver)
    web, cache, db = (attach(host, network) for _ in range(3))
    host.json("policy", "isolate", network, "--select", db.name)
    _, rule = (
        host.json("policy", "allow", network, "--from", each.name, "--to", db.name) for each in (web, cache)
    )
    backup = shutil.copytree(host.dir / "state", tmp_path / "backup")
    with closing(Server(db.ns, "server")):
        assert reaches(cache, db)
        host.json("policy", "rm", rule["entries"][0]["id"])
        other.stop()
        restore(host, backup)
        with promise("the policy lets no forbidden packet through"):
            assert is_dropped(cache, db)
        assert reaches(web, db)
        assert [each["from"] for each in host.get("policy", network=network)] == [None, web.name]
        other.start()
        host.json("policy", "allow", network, "--from", cache.name, "--to", db.name)
        host.stop()
        host.start()
        assert reaches(cache, db)


@pytest.mark.parametrize("before", [("--select", "app=other"), ("--audit",)], ids=["another", "audit"])
def test_an_isolation_that_is_newer_than_the_backup_stays_in_force(
    lab2, new_network, attach, tmp_path, before
):
    host = lab2.hosts[0]
    network = new_network("--driver", "bridge")
    cache, db = attach(host, network), attach(host, network)
    host.json("policy", "isolate", network, *before)
    backup = shutil.copytree(host.dir / "state", tmp_path / "backup")
    host.json("policy", "isolate", network)
    with closing(Server(db.ns, "server")):
        restore(host, backup)
        for _ in range(2):
            wait_for("the alarm", 60, lambda: "policy records" in str(host.status()))
            host.wait_in_sync()
            with promise("the policy lets no forbidden packet through"):
                assert is_dropped(cache, db)
            host.stop()
            host.start()
        host.json("policy", "isolate", network)
        wait_for("the alarm to end", 60, lambda: "policy records" not in str(host.status()))
        with promise("the policy lets no forbidden packet through"):
            assert is_dropped(cache, db)
