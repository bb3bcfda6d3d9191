"""A container's survey reports the state of its sockets."""

import socket
from pathlib import Path

import pytest

from meshd.features.diagnose.evidence import inside
from meshd.features.diagnose.evidence.inside import ContainerSurveyRequest

ADDRESS = "127.0.0.1"


@pytest.fixture
def server(netns, monkeypatch):
    monkeypatch.setattr(inside, "WATCH_S", 0.0)
    with netns.call(socket.create_server, (ADDRESS, 80)) as made:
        yield made


def test_connections_count_as_unaccepted_only_while_they_wait(netns, server):
    asked = ContainerSurveyRequest(ADDRESS, ADDRESS, 80, serves=True)
    with netns.call(socket.create_connection, (ADDRESS, 80)):
        assert netns.call(inside.survey_container, asked).unaccepted == 1
        server.accept()[0].close()
        assert netns.call(inside.survey_container, asked).unaccepted == 0


@pytest.mark.parametrize("udp", [False, True])
def test_the_port_range_is_reported_only_if_no_port_is_free(netns, server, udp):
    netns.call(Path("/proc/sys/net/ipv4/ip_local_port_range").write_text, "40000 40000")
    assert (
        netns.call(
            inside.survey_container, ContainerSurveyRequest(ADDRESS, ADDRESS, 81, False, udp)
        ).exhausted_ports
        is None
    )
    with netns.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM if udp else socket.SOCK_STREAM) as other:
        other.connect((ADDRESS, 80))
        found = netns.call(inside.survey_container, ContainerSurveyRequest(ADDRESS, ADDRESS, 80, False, udp))
    assert found.exhausted_ports == (40000, 40000)
