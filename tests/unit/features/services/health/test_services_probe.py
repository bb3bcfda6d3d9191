"""One health check, against servers on loopback."""

import ssl
from contextlib import asynccontextmanager
from ipaddress import ip_address

import pytest
import trio

from meshd.core.plan.names import NAME_SERVERS
from meshd.features.services.health import probe
from meshd.features.services.model.checkspec import HealthCheck
from meshd.model import Endpoint, Network, Subnet
from tests.support.certificates import expired_certificate

LOOPBACK = probe.Route("127.0.0.1", "127.0.0.1", "lo")


@pytest.fixture(autouse=True)
def _ordinary_priority(monkeypatch):
    """The real socket priority needs CAP_NET_ADMIN, and matters only to the firewall."""
    monkeypatch.setattr(probe, "HEALTH_CHECK_PRIORITY", 0)


@asynccontextmanager
async def server(*pieces, hangs=False, tls=None):
    """Answer each request with these pieces. Yields the port and the requests."""
    requests = []

    async def answer(stream):
        if tls:
            stream = trio.SSLStream(stream, tls, server_side=True, https_compatible=True)
        requests.append(await stream.receive_some())
        for piece in pieces if requests[-1] else ():
            await stream.send_all(piece)
            await trio.sleep(0.01)
        if hangs:
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, answer, [listener])
        yield listener.socket.getsockname()[1], requests
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("pieces", "failure"),
    [
        ([b"HTTP/1.1 200 OK\r\n\r\nfine"], ""),
        ([b"HTTP/1.", b"0 204\r\n\r\n"], ""),
        ([b"HTTP/1.1 302 Found\r\nLocation: /elsewhere\r\n\r\n"], ""),
        ([b"HTTP/1.1 404 Not Found\r\n\r\n"], "GET /ready returns status 404"),
        ([b"HTTP/1.1 503 Busy\r\n\r\n"], "GET /ready returns status 503"),
        ([b"SSH-2.0-server\r\n"], "sends no HTTP response"),
        ([], "sends no HTTP response"),
    ],
)
async def test_an_http_check_passes_below_status_400(pieces, failure):
    async with server(*pieces) as (port, requests):
        found = await probe.probe(LOOPBACK, HealthCheck(port, "/ready", timeout_s=30))
    assert found.endswith(failure)
    assert bool(found) == bool(failure)
    assert [each.split(b"\r\n")[0] for each in requests] == [b"GET /ready HTTP/1.1"]


async def test_a_silent_server_passes_a_tcp_check_but_not_an_http_check():
    async with server(hangs=True) as (port, _):
        assert await probe.probe(LOOPBACK, HealthCheck(port, "", timeout_s=30)) == ""
        found = await probe.probe(LOOPBACK, HealthCheck(port, "/", timeout_s=0.05))
    assert isinstance(found, probe.TimeoutReason)
    assert found.endswith("does not answer within 0.05 s")


@pytest.fixture
def certified(tmp_path):
    """A server's TLS context with an expired, self-signed certificate, and the names that clients ask for."""
    context, names = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    context.load_cert_chain(expired_certificate(tmp_path))
    context.sni_callback = lambda _socket, name, _context: names.append(name)
    return context, names


@pytest.mark.parametrize(("host", "name"), [("shop.example:8443", "shop.example"), ("", None)])
async def test_an_https_check_names_the_host_and_accepts_any_certificate(certified, host, name):
    context, names = certified
    async with server(b"HTTP/1.1 503 Busy\r\n\r\n", tls=context) as (port, requests):
        found = await probe.probe(LOOPBACK, HealthCheck(port, "/", tls=True, host=host, timeout_s=30))
    assert (found, names) == ("GET / returns status 503", [name])
    assert f"\r\nHost: {host or f'127.0.0.1:{port}'}\r\n".encode() in requests[0]


async def test_an_https_check_of_a_plain_server_says_that_tls_failed():
    async with server(b"HTTP/1.1 400 Bad Request\r\n\r\n") as (port, _):
        assert "TLS failed (" in await probe.probe(LOOPBACK, HealthCheck(port, "/", tls=True, timeout_s=30))


async def test_a_good_status_counts_even_if_the_body_never_ends():
    async with server(b"HTTP/1.1 200 OK\r\n\r\n", hangs=True) as (port, _):
        assert await probe.probe(LOOPBACK, HealthCheck(port, "/", timeout_s=30)) == ""


async def test_a_closed_port_fails():
    with trio.socket.socket() as bound:
        await bound.bind(("127.0.0.1", 0))
        assert "connection refused" in await probe.probe(
            LOOPBACK, HealthCheck(bound.getsockname()[1], "", timeout_s=30)
        )


async def test_a_missing_bridge_says_nothing_about_the_backend():
    with pytest.raises(probe.CheckNotStarted, match="No such device"):
        await probe.probe(LOOPBACK._replace(device="mo-missing"), HealthCheck(1, ""))


@pytest.mark.parametrize(("internal", "source"), [(False, "10.2.0.1"), (True, NAME_SERVERS[0])])
def test_a_check_comes_from_the_gateway_of_the_backends_subnet_if_there_is_one(internal, source):
    subnets = (Subnet("10.1.0.0/24", "10.1.0.1"), Subnet("10.2.0.0/24", "10.2.0.1"))
    endpoint = Endpoint(b"n" * 16, b"h" * 16, "web", 0, (ip_address("10.2.0.9").packed,), bytes(6), "eth0")
    assert (
        probe.choose_probe_target(Network("blue", "overlay", subnets, internal=internal), endpoint).source
        == source
    )
