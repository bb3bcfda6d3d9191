"""The TCP port for Prometheus gives metrics and readiness, and nothing else."""

import socket
from unittest.mock import MagicMock

import trio
import trio.testing

from meshd.api import metrics, metricsport
from meshd.config import MetricsSettings, Settings
from meshd.system.agent.alarms import ActiveAlarms


def cluster_at(port):
    cluster = MagicMock()
    cluster.settings = Settings(metrics=MetricsSettings(f"127.0.0.1:{port}"))
    return cluster


async def ask(port, line):
    with trio.fail_after(60):
        stream = await trio.open_tcp_stream("127.0.0.1", port)
        async with stream:
            await stream.send_all(f"{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
            return b"".join([part async for part in stream]).decode()


async def test_metrics_and_readiness_are_served_and_nothing_that_changes_or_names_secrets(monkeypatch):
    monkeypatch.setattr(metrics.MetricsPage, "render", lambda _: b"meshd_ready 1.0\n")
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(metricsport.serve, cluster := cluster_at(port), metrics.MetricsPage([]))
        await trio.testing.wait_all_tasks_blocked()
        page = await ask(port, "GET /metrics")
        assert page.startswith("HTTP/1.1 200")
        assert page.endswith("meshd_ready 1.0\n")
        assert "Content-Type: text/plain; version=0.0.4; charset=utf-8" in await ask(port, "HEAD /metrics")
        for ready, status, body in ((True, "200", "ready"), (False, "503", "not ready")):
            cluster.ready = ready
            page = await ask(port, "GET /healthz")
            assert (page.split()[1], page.splitlines()[-1]) == (status, body)
        for line in ("GET /v1/token", "POST /metrics", "DELETE /healthz", "GET /v1/status"):
            assert (await ask(port, line)).startswith("HTTP/1.1 404"), line
        nursery.cancel_scope.cancel()


async def test_busy_port_raises_one_alarm_and_is_served_once_it_is_free(mock_clock, nursery):
    events = []
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        cluster = cluster_at(port)
        cluster.alarms = ActiveAlarms(lambda kind, **_: events.append(kind))
        nursery.start_soon(metricsport.serve, cluster, metrics.MetricsPage([]))
        for _ in range(3):
            await trio.testing.wait_all_tasks_blocked()
            assert f"at 127.0.0.1 port {port}: Address already in use; stop the" in cluster.alarms["metrics"]
            mock_clock.jump(2 * metricsport.RETRY_S)
    await trio.testing.wait_all_tasks_blocked()
    assert (events, cluster.alarms) == (["alarm"], {})
    assert (await ask(port, "GET /healthz")).startswith("HTTP/1.1 200")
