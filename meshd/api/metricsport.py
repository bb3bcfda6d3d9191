"""An optional TCP port for Prometheus. It serves only /metrics and /healthz, without authentication."""

import socket

from meshd import seed
from meshd.alarms import AlarmKind
from meshd.api.metrics import MetricsPage
from meshd.config import METRICS_PORT
from meshd.errors import NotFound
from meshd.model import Address
from meshd.system.agent import sockets
from meshd.system.agent.cluster import Cluster
from meshd.system.http.credentials import PeerCredentials
from meshd.system.http.exchange import Request, Response
from meshd.system.http.server import Server

ALARM = AlarmKind("metrics", check="settings")
# A TCP client has no uid or gid on this host, so it is treated as the user `nobody`.
SOMEBODY = PeerCredentials(uid=65534, gid=65534, pid=0)


async def serve(cluster: Cluster, metrics_page: MetricsPage) -> None:
    """Serve metrics until cancelled. If the port cannot be bound, raise an alarm but let the daemon run."""
    at = seed.parse(cluster.settings.metrics.listen, METRICS_PORT)
    try:
        listener = sockets.bind(Address(at.host, at.port), socket.SOCK_STREAM)
    except OSError as error:
        summary = f"metrics are not served at {at.host} port {at.port}: {error.strerror}"
        hint = "set [metrics] listen to a free port at an address of this host, then"
        cluster.alarms.report(ALARM(summary, hint, remedy="systemctl restart meshd"))
        return

    async def handle(request: Request) -> Response:
        if request.method not in ("GET", "HEAD") or request.path not in ("/metrics", "/healthz"):
            raise NotFound("only GET /metrics and GET /healthz are served here")
        if request.path == "/healthz":
            return Response(
                200 if cluster.ready else 503, b"ready\n" if cluster.ready else b"not ready\n", "text/plain"
            )
        return await metrics_page.response()

    with listener:
        await Server(handle, lambda _: True, peer_of=lambda _: SOMEBODY, body_max_bytes=0).serve([listener])
