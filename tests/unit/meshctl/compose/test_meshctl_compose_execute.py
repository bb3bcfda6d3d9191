"""Which container `meshctl compose exec` chooses."""

import pytest

from meshctl.compose.execute import Replica, choose_container
from meshctl.compose.model.placement import Placement
from meshctl.compose.model.survey import Survey
from meshctl.errors import Failed

DOWN = {"error": "it is unreachable", "last_services": ["db"]}


def container(number=1, service="db", **changes):
    found = {"name": f"shop-{service}-{number}", "service": service, "state": "running", "meshd": True}
    return found | {"health": "", "exit_code": 1} | changes


PLAIN = container(meshd=False)
STOPPED = container(meshd=False, state="exited")


def choose(*hosts, data=None, placed="", service="db", host=None, number=None):
    """Choose on host2. Each of ``hosts`` is a list of containers, or DOWN."""
    answers = {
        f"host{n}": each if each is DOWN else {"error": "", "last_services": [], "containers": each}
        for n, each in enumerate(hosts, 1)
    }
    now = Survey(answers, {"db": {"host": data}} if data else {})
    chosen, found = choose_container(now, Placement(placed), "host2", Replica(service, host, number))
    return f"{chosen} {found['name']}"


def test_this_hosts_replica_comes_first_and_options_choose_another():
    hosts = [container(), container(2)], [container()], [container()]
    assert choose(*hosts) == "host2 shop-db-1"
    assert choose(*hosts, host="host3") == "host3 shop-db-1"
    assert choose(*hosts, number=2) == "host1 shop-db-2"
    with pytest.raises(Failed, match="no running container number 2 on host3"):
        choose(*hosts, host="host3", number=2)


def test_a_stopped_or_unreachable_replica_is_skipped():
    assert choose(DOWN, [STOPPED], [container()]) == "host3 shop-db-1"


def test_a_second_copy_is_used_only_on_request():
    assert choose([container()], [container()], data="host1") == "host1 shop-db-1"
    assert choose([STOPPED], [container()], data="host1", host="host2") == "host2 shop-db-1"
    with pytest.raises(Failed, match="no running container on host1") as caught:
        choose([STOPPED], [container()], data="host1")
    assert "shop-db-1 on host1: exited (1)" in caught.value.hint
    with pytest.raises(Failed, match="host1 cannot be asked"):
        choose(DOWN, [container()], data="host1")


def test_an_unrelated_project_of_the_same_name_is_not_used():
    assert choose([PLAIN], [PLAIN], [container()]) == "host3 shop-db-1"
    assert choose([PLAIN], [], [PLAIN], placed="host3") == "host3 shop-db-1"
    with pytest.raises(Failed, match="no running container on host3"):
        choose([PLAIN], [], [STOPPED, container(service="api")])
    with pytest.raises(Failed, match="host3 cannot be asked"):
        choose([PLAIN], [], DOWN)


@pytest.mark.parametrize("option", [{"service": "bd"}, {"host": "host9"}])
def test_an_unknown_name_is_refused(option):
    with pytest.raises(Failed, match=f"unknown {next(iter(option))}"):
        choose([container()], **option)
