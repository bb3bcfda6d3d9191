"""An optional TCP port for Prometheus. It serves only /metrics and /healthz, without authentication."""

import errno
import socket

import trio

from meshd import seed
from meshd.alarms import AlarmKind
from meshd.api.metrics import MetricsPage
from meshd.config import METRICS_PORT
from meshd.errors import NotFound
from meshd.model import Address
from meshd.system.agent import sockets, wakeups
from meshd.system.agent.cluster import Cluster
from meshd.system.http.credentials import PeerCredentials
from meshd.system.http.exchange import Request, Response
from meshd.system.http.server import Server

ALARM = AlarmKind("metrics", check="settings")
RETRY_S = 5.0
# A TCP client has no uid or gid on this host, so it is treated as the user `nobody`.
SOMEBODY = PeerCredentials(uid=65534, gid=65534, pid=0)


async def serve(cluster: Cluster, metrics_page: MetricsPage) -> None:
    """Serve metrics until cancelled."""

    async def handle(request: Request) -> Response:
        if request.method not in ("GET", "HEAD") or request.path not in ("/metrics", "/healthz"):
            raise NotFound("only GET /metrics and GET /healthz are served here")
        if request.path == "/healthz":
            return Response(
                200 if cluster.ready else 503, b"ready\n" if cluster.ready else b"not ready\n", "text/plain"
            )
        return await metrics_page.response()

    with await _bind_when_free(cluster) as listener:
        await Server(handle, lambda _: True, peer_of=lambda _: SOMEBODY, body_max_bytes=0).serve([listener])


async def _bind_when_free(cluster: Cluster) -> socket.socket:
    """Bind the port, and keep an alarm raised for as long as that fails."""
    at = seed.parse(cluster.settings.metrics.listen, METRICS_PORT)
    while True:
        try:
            listener = sockets.bind(Address(at.host, at.port), socket.SOCK_STREAM)
        except OSError as error:
            summary = f"metrics are not served at {at.host} port {at.port}: {error.strerror}"
            hint = "set [metrics] listen to a free port at an address of this host, then"
            if error.errno == errno.EADDRINUSE:
                hint = f"stop the program that uses the port (ss -ltpn 'sport = :{at.port}'), or {hint}"
            cluster.alarms.report(ALARM(summary, hint, remedy="systemctl restart meshd"))
            await trio.sleep_until(wakeups.aligned_deadline_after(RETRY_S))
        else:
            cluster.alarms.clear(ALARM)
            return listener
