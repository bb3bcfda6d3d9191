"""Keeps Docker's networks in step with the cluster's, if [docker] sync_networks is set.

The daemon only decides when to run `meshctl docker sync`, because it has no access to Docker's socket.
systemd runs that command as root whenever the daemon connects to meshd-docker-sync.socket, and passes its
output back. Without that socket, the daemon runs the command itself.
"""

import subprocess
from collections.abc import Callable
from pathlib import Path

import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.config import docker_host_options
from meshd.core.state.store import Change
from meshd.errors import MeshdError
from meshd.runtimes.docker.helper import synccommand
from meshd.system.agent import units
from meshd.system.agent.cluster import Cluster

SOCKET = "docker-sync.sock"
RECHECK_S = 300.0  # interval of the periodic sync, which finds unseen changes such as a new Docker install
RETRY_S = (5.0, 60.0)  # the delay after a failure doubles from the first value to the second
# Time limit for `meshctl docker sync`, equal to RuntimeMaxSec= in meshd-docker-sync@.service. It is long
# because at boot the command waits until Docker has started.
ANSWER_S = 300.0
OUTPUT_MAX_BYTES = 1 << 20

OUT_OF_STEP = AlarmKind("docker-sync", check="Docker")


class NetworkSync:
    """Runs `meshctl docker sync` after each change to a network, after a failure, and every RECHECK_S."""

    def __init__(self, cluster: Cluster, has_outage_alarm: Callable[[], bool]) -> None:
        self._cluster = cluster
        self._has_outage_alarm = has_outage_alarm
        self._running = False
        self._due = 0.0
        self._retry_s = RETRY_S[0]

    def network_changed(self, _change: Change) -> None:
        """Sync as soon as possible, because a network of the cluster was created, changed or removed."""
        self._due = 0.0
        self.start_if_due()

    def docker_changed(self, change: Change) -> None:
        """Schedule a sync if a Docker network was deleted, unless a running sync may have deleted it."""
        if change.item is None and not self._running:
            self._due = 0.0

    def start_if_due(self) -> None:
        """Start `meshctl docker sync` if it is due, as it is once Docker is back after an outage."""
        cluster = self._cluster
        now = self._cluster.clock.now()
        if not cluster.settings.docker.sync_networks or self._has_outage_alarm():
            cluster.alarms.clear(OUT_OF_STEP)
            self._due = 0.0
        elif now >= self._due and not self._running and cluster.ready and self._knows_all_networks(now):
            self._running, self._due = True, now + RECHECK_S
            cluster.tasks.background(self._sync)

    def _knows_all_networks(self, now: float) -> bool:
        """Return whether this host knows all networks: its records match its peers', or it is alone."""
        cluster = self._cluster
        return cluster.node.in_sync(now) or (len(cluster.members) == 1 and not cluster.settings.gossip.seeds)

    async def _sync(self) -> None:
        try:
            await units.wait_until_service_started("docker", self._cluster.settings.docker.socket)
            with trio.fail_after(ANSWER_S):
                reason = _failure_reason(await self._output())
        except trio.TooSlowError:
            reason = f"Docker did not answer within {ANSWER_S:g} s"
        except (OSError, trio.BrokenResourceError, MeshdError) as error:
            reason = str(error)
        finally:
            self._running = False
        if reason is None or self._has_outage_alarm():
            self._cluster.alarms.clear(OUT_OF_STEP)
            self._retry_s = RETRY_S[0]
        else:
            self._cluster.alarms.report(_out_of_sync_alarm(reason, self._cluster.settings.docker.socket))
            self._due = min(self._due, self._cluster.clock.now() + self._retry_s)
            self._retry_s = min(2 * self._retry_s, RETRY_S[1])
        self.start_if_due()  # a network may have changed meanwhile

    async def _output(self) -> bytes:
        """Run `meshctl docker sync`, and return its standard output and error."""
        settings = self._cluster.settings
        try:
            stream = await trio.open_unix_socket(str(Path(settings.host.run_dir, SOCKET)))
        except FileNotFoundError:
            done = await trio.run_process(
                synccommand.sync_command_line(settings),
                capture_stdout=True,
                stderr=subprocess.STDOUT,
                check=False,
            )
            return done.stdout
        output = b""
        async with stream:
            while len(output) < OUTPUT_MAX_BYTES and (more := await stream.receive_some()):
                output += more
        return output


def _failure_reason(output: bytes) -> str | None:
    """Return the reason if the output of `meshctl docker sync` shows a failure, otherwise None."""
    lines = output.decode(errors="replace").splitlines()
    errors = [line.removeprefix("error: ") for line in lines if line.startswith("error: ")]
    if errors:
        return errors[0] + (f" (and {len(errors) - 1} more)" if errors[1:] else "")
    # The command prints its JSON result only if it ran to the end.
    if any(line.startswith("{") for line in lines):
        return None
    return lines[-1] if lines else "the command ended without a result"


def _out_of_sync_alarm(reason: str, socket: str) -> Alarm:
    remedy = shell.meshctl("docker", "sync", *docker_host_options(socket))
    summary = f"Docker's networks do not match the cluster's: {reason}"
    return OUT_OF_STEP(summary, "for details, run", remedy=remedy)
