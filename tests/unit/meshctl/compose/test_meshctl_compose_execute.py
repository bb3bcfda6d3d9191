"""Which container `meshctl compose exec` chooses, and how it passes variables."""

import subprocess

import pytest

from meshctl.compose.execute import Replica, choose_container, encode_variables
from meshctl.compose.model.placement import Placement
from meshctl.compose.model.survey import Survey
from meshctl.errors import Failed, WrongUsage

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


def test_the_last_value_counts_and_an_unset_name_is_skipped(monkeypatch):
    monkeypatch.setenv("OWN", "mine")
    monkeypatch.delenv("UNSET", raising=False)
    env_file, script = encode_variables(["A=1\n", "OWN", "UNSET", "A=2=3", "EMPTY=", "PATH=/x"])
    assert env_file.splitlines() == [b"A=2=3", b"OWN=mine", b"EMPTY=", b"PATH=/x"]
    assert b"export" not in script


@pytest.mark.parametrize("value", ["\n'$(id)' \"é\\\n\n", "x" * 70000], ids=["lines", "long"])
def test_a_value_that_does_not_fit_the_file_is_exported(value):
    env_file, script = encode_variables([f"GOOGLE_KEY={value}"])
    assert env_file.splitlines() == [b"GOOGLE_KEY"]
    shown = subprocess.check_output(["sh", "-s", "printenv", "GOOGLE_KEY"], input=script)
    assert shown.decode() == f"{value}\n"


@pytest.mark.parametrize(
    "name", ["PATH", "HOME", "LD_PRELOAD", "DOCKER_HOST", "GODEBUG", "https_proxy", "a.b", "1", "é", "a;id"]
)
def test_several_lines_are_refused_for_a_name_that_cannot_be_exported(name):
    with pytest.raises(WrongUsage, match="must be one line"):
        encode_variables([f"{name}=a\nb"])


@pytest.mark.parametrize("option", ["=secret", "#A=secret", "A B=secret", "A\nB=secret", "A=secret\udcff"])
def test_a_variable_that_docker_would_change_is_refused_without_showing_its_value(option):
    with pytest.raises(WrongUsage) as caught:
        encode_variables([option])
    assert "secret" not in caught.value.what
