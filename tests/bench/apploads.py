"""The servers and clients of bench_apps.py, and the CPU time that they use per request."""

import os
import re
import shlex
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from appnetworks import WAIT_S, Call, Network
from benchlib import Unix, cpu_us

from meshctl.lab import wires
from meshctl.lab.host import wait_for

TURN_US = 25_000  # the CPU time of one turn: short, so that all networks meet the same load on the machine
POLL_S = 0.01
TIMEOUTS_PER_REQUEST_MAX = 0.001  # a SYN from a reused port occasionally times out, also without meshd
PAGE_BYTES = {"small": 600, "large": 256 * 1024}
TCP_SETTINGS = {
    "ipv4/tcp_congestion_control": "reno",  # BBR sends from timers, whose CPU time would not be counted
    "ipv4/tcp_slow_start_after_idle": "0",  # connections are idle between their turns
}
NGINX_CONF = """
daemon off;
master_process off;
pid nginx.pid;
events {{ }}
http {{
    access_log off;
    sendfile on;
    tcp_nopush on;
    keepalive_requests 100000000;
    server {{
        listen {port};
        root .;
    }}
    server {{
        listen unix:{control};
        location /status {{ stub_status; }}
    }}
}}
"""


def launch(stack: ExitStack, namespace: str, command: list[str], log: Path) -> subprocess.Popen[bytes]:
    """Start a program in a network namespace.

    All programs share one core. As batch jobs, they do not preempt each other when a packet arrives, so the
    number of context switches per request does not depend on the network.
    """
    scheduling = ["chrt", "--batch", "0", "taskset", "--cpu-list", str(max(os.sched_getaffinity(0)))]
    interruptible = ["env", "--default-signal=INT"]  # a shell's background job would ignore it
    argv = [*interruptible, *scheduling, *wires.netns_prefix(namespace), *command]
    with log.open("w") as output:
        process = subprocess.Popen(argv, cwd=log.parent, stdout=output, stderr=output)
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


class Nginx:
    """nginx with static pages. It reports its statistics on a unix socket, apart from the measured network."""

    def __init__(self, folder: Path, port: int) -> None:
        self.control = folder / "nginx.sock"
        self.command = ["nginx", "-p", str(folder), "-c", "nginx.conf", "-e", "stderr"]
        (folder / "nginx.conf").write_text(NGINX_CONF.format(port=port, control=self.control))
        for page, size in PAGE_BYTES.items():
            (folder / page).write_text("x" * size)
        self._status_requests = 0

    def requests(self) -> int:
        """Return the number of the client's requests so far."""
        with closing(Unix(self.control)) as connection:
            connection.request("GET", "/status")
            _accepted, _handled, requests = connection.getresponse().read().splitlines()[2].split()
        self._status_requests += 1
        return int(requests) - self._status_requests


class Redis:
    """An empty Redis without persistence. It also reports its statistics on a unix socket."""

    def __init__(self, folder: Path, port: int) -> None:
        self.control = folder / "redis.sock"
        self.command = ["redis-server", "./redis.conf"]
        settings = [f"port {port}", f"unixsocket {self.control}", "protected-mode no", 'save ""']
        (folder / "redis.conf").write_text("\n".join(settings))

    def requests(self) -> int:
        """Return the number of the client's requests so far."""
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile() as answer:
            connection.connect(str(self.control))
            connection.sendall(b"INFO commandstats\r\nQUIT\r\n")
            found = re.search(r"cmdstat_get:calls=(\d+)", answer.read())
        return int(found[1]) if found else 0


class Load(NamedTuple):
    """A kind of request."""

    title: str
    server: type[Nginx | Redis]
    client: str  # a command line, with placeholders for the called address and port
    packets: int = 2  # the fewest that a request needs, in both directions together


WRK = "wrk --threads 1 --duration 30m --timeout 20s http://{address}:{port}"
LOADS = {
    "keepalive": Load("nginx, keep-alive", Nginx, f"{WRK}/small --connections 16"),
    "short": Load(
        "nginx, short connections",
        Nginx,
        f"{WRK}/small --connections 16 --header 'Connection: close'",
        packets=7,  # the handshake, the request, the answer with a FIN, a FIN and its ACK
    ),
    "redis": Load("Redis", Redis, "redis-benchmark -q -c 16 -n 50000000 -h {address} -p {port} GET key"),
    "large": Load("nginx, 256 KiB", Nginx, f"{WRK}/large --connections 2"),
}


class Traffic:
    """One load on one network. The client is paused except during its turns."""

    def __init__(self, stack: ExitStack, network: Network, call: Call, load: Load) -> None:
        self._title = f"{load.title} on {network.name}"
        for namespace in (call.client, call.server):
            wires.set_sysctls(namespace, TCP_SETTINGS)
        self.server = load.server(network.folder, call.port)
        stack.callback(self.server.control.unlink, missing_ok=True)
        serving = launch(stack, call.server, self.server.command, network.folder / "server.log")
        wait_for(f"the server listens for {self._title}", WAIT_S, self.server.control.exists)
        command = shlex.split(load.client.format(address=call.address, port=call.port))
        self._log = network.folder / "client.log"
        self._client = launch(stack, call.client, command, self._log)
        self._processes = (self._client, serving)
        self._timeouts_before = sum(map(tcp_timeouts, self._processes))
        wait_for(f"a request arrives for {self._title}", WAIT_S, lambda: self.server.requests() > 0, POLL_S)
        self.take_turn()  # to warm up

    def take_turn(self) -> float:
        """Run the client briefly, and return its and the server's CPU microseconds per request."""
        requests_before = self.server.requests()
        cpu_before = cpu_us(self._processes)
        deadline = time.monotonic() + WAIT_S
        self._client.send_signal(signal.SIGCONT)
        while cpu_us(self._processes) - cpu_before < TURN_US:
            time.sleep(POLL_S)
            if self._client.poll() is not None or time.monotonic() > deadline:
                raise self._failure("the client has ended or hangs")
        self._client.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._client.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        requests = self.server.requests() - requests_before
        if not requests:
            raise self._failure("no request arrived")
        return (cpu_us(self._processes) - cpu_before) / requests

    def finish(self) -> None:
        """End the client. Raises RuntimeError if a request has failed, or if the network loses packets."""
        timeouts = sum(map(tcp_timeouts, self._processes)) - self._timeouts_before
        self._client.send_signal(signal.SIGCONT)
        wait_for(f"the client ends for {self._title}", WAIT_S, self._interrupt)
        if re.search("error|non-2xx", self._log.read_text(), re.IGNORECASE):
            raise self._failure("requests failed")
        if timeouts > TIMEOUTS_PER_REQUEST_MAX * self.server.requests():
            raise self._failure(f"packets were lost: {timeouts} TCP retransmission timeouts")

    def _interrupt(self) -> bool:
        """Return whether the client has ended. wrk ends only once a signal reaches its main thread."""
        self._client.send_signal(signal.SIGINT)
        return self._client.poll() is not None

    def _failure(self, problem: str) -> RuntimeError:
        return RuntimeError(f"{self._title}: {problem}\n{self._log.read_text()[-1000:]}")


def tcp_timeouts(process: subprocess.Popen[bytes]) -> int:
    """Return the number of TCP retransmission timeouts in a process's network namespace."""
    names, values = Path(f"/proc/{process.pid}/net/netstat").read_text().splitlines()[:2]
    return int(values.split()[names.split().index("TCPTimeouts")])
