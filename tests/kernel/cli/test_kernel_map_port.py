"""`meshctl map --serve` notices that NAT diverts its port."""

import socket

import pytest

from meshctl.commands.map import receives_connections

REDIRECT = (
    "add table inet shop; add chain inet shop out { type nat hook output priority -100; }; "
    "add rule inet shop out tcp dport 8080 redirect to 80"
)


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0", "::1"])
def test_a_published_port_is_noticed_with_and_without_a_backend(make_netns, monkeypatch, address):
    host = make_netns()
    host.run("ip", "link", "set", "lo", "up")
    host.run("nft", REDIRECT)
    family = socket.AF_INET6 if ":" in address else socket.AF_INET

    def listen(port):
        return host.call(lambda: socket.create_server((address, port), family=family))

    with listen(8080) as diverted:
        assert not host.call(receives_connections, diverted)
        with listen(80) as backend:
            assert host.call(receives_connections, backend)
            monkeypatch.setattr("meshctl.commands.map.SELF_TEST_S", 0.05)
            assert not host.call(receives_connections, diverted)
