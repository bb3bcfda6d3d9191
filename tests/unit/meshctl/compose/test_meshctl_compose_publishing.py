"""The hosts and addresses that `meshctl compose` gives a load-balanced service's ports."""

import pytest

from meshctl.compose.model.publishing import Publisher
from meshctl.compose.model.survey import Survey
from meshctl.errors import Failed

PORT = "publish=8080:80/tcp"
LOOPBACK = {"a": {"bind_address": "127.0.0.1"}, "b": {"bind_address": "127.0.0.1"}}
REPLICA = {"containers": [{"service": "web"}]}


def complete(label, *published, all_hosts=True, is_rollback=False, **answers):
    """Complete the label of web, which is placed on the hosts a and b, but not on c."""
    empty = {"containers": [], "last_services": [], "bind_address": ""}
    survey = Survey({host: empty | answers.get(host, {}) for host in "abc"}, {})
    return Publisher("web", frozenset("ab"), survey, [*published], all_hosts, is_rollback).complete(label)


@pytest.mark.parametrize(
    ("label", "expected"),
    [
        (f"80 {PORT} spread", f"80 {PORT}@a,b spread"),
        (f"publish-on=c {PORT}", f"{PORT}@a,b,c"),
        (f"publish-on=replicas {PORT}", f"{PORT}@a,b"),
        (f"publish-on=* {PORT}", f"{PORT}@*"),
        (f"{PORT}@*", f"{PORT}@*"),
        ("publish=[fd00::/64]:53/udp", "publish=[fd00::/64]:53/udp@a,b"),
        ("publish=10.0.0.0/8:1-2:3-4@c", "publish=10.0.0.0/8:1-2:3-4@c"),
        ("publish=[fd00::5]:80:80 lan-address=fd00::5", "publish=[fd00::5]:80:80 lan-address=fd00::5"),
    ],
)
def test_a_port_opens_on_the_services_hosts_and_the_chosen_ones(label, expected):
    assert complete(label) == expected


@pytest.mark.parametrize(
    ("label", "error"),
    [
        (f"publish-on=d {PORT}", "unknown host: d"),
        (f"publish-on= {PORT}", "unknown host"),
        ("80 publish-on=c", "no port"),
    ],
)
def test_an_unusable_choice_is_refused(label, error):
    with pytest.raises(Failed, match=error):
        complete(label)


@pytest.mark.parametrize("published", ["8080:80/tcp", "8080:80/tcp@a,b,c"])
def test_an_entry_host_is_cut_off_only_by_a_choice(published):
    with pytest.raises(Failed, match="port 8080/tcp of web would close on c"):
        complete(PORT, published)
    assert complete(PORT, published, is_rollback=True) == f"publish={published}"
    assert complete(f"publish-on=replicas {PORT}", published) == f"{PORT}@a,b"


@pytest.mark.parametrize("how", [{"c": REPLICA}, {"c": {"last_services": ["web"]}}, {"all_hosts": False}])
def test_a_host_that_gives_up_its_replica_closes_the_port_without_a_question(how):
    assert complete(PORT, "8080:80/tcp@a,c", **how) == f"{PORT}@a,b"


def test_only_a_port_without_an_address_takes_dockers_default():
    label = complete(f"{PORT} publish=0.0.0.0:81:80", **LOOPBACK)
    assert label == "publish=127.0.0.1:8080:80/tcp@a,b publish=0.0.0.0:81:80@a,b"
    assert (
        complete(PORT, a={"bind_address": "::"}, b={"bind_address": "::"}) == "publish=[::]:8080:80/tcp@a,b"
    )


def test_different_defaults_are_refused():
    with pytest.raises(Failed, match=r"127\.0\.0\.1 on a, all addresses on b"):
        complete(PORT, a=LOOPBACK["a"])


def test_dockers_default_closes_no_open_port():
    with pytest.raises(Failed, match=r"would close it except on 127\.0\.0\.1"):
        complete(PORT, "8080:80/tcp@a,b", **LOOPBACK)
    assert complete(PORT, "8080:80/tcp@a,b", is_rollback=True, **LOOPBACK) == f"{PORT}@a,b"


def test_an_unknown_default_opens_nothing_new():
    silent = {"bind_address": None}
    assert complete(PORT, "8080:80/tcp@a,b", b=silent) == f"{PORT}@a,b"
    for published in ((), ("8080:80/tcp@a",), ("127.0.0.1:8080:80/tcp@a,b",)):
        with pytest.raises(Failed, match="default on b is unknown"):
            complete(PORT, *published, b=silent)
