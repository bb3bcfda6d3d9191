"""An endpoint moves to another host under traffic: it is missed only while it is attached nowhere."""

import os
import re
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.labtools import Attach, Attached

pytestmark = pytest.mark.long

EVERY_S = 0.01
GRACE = 10  # pings: those under way at either end of the gap, and what measuring it takes
REPLY = re.compile(rb"bytes from .*icmp_seq=(\d+) ")


class Watcher:
    """Pings ``to`` from a namespace and knows which requests had no answer."""

    def __init__(self, stack: ExitStack, at: Attached, to: str) -> None:
        command = ["ip", "netns", "exec", at.ns, "ping", "-n", "-i", str(EVERY_S), "-W", "1", to]
        self._output = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 - the stack closes it
        self._process = stack.enter_context(subprocess.Popen(command, stdout=self._output))
        stack.callback(self._process.kill)

    def _answered(self) -> set[int]:
        fd = self._output.fileno()
        return {int(number) for number in REPLY.findall(os.pread(fd, os.fstat(fd).st_size, 0))}

    def wait_for_replies(self) -> None:
        enough = len(self._answered()) + GRACE
        wait_for("the pings are answered", 25, lambda: len(self._answered()) >= enough)

    def lost(self) -> list[int]:
        """Stop pinging, and return the numbers of the unanswered requests before the last answered one."""
        self._process.send_signal(signal.SIGINT)
        self._process.wait(30)
        seen = self._answered()
        return sorted(set(range(1, max(seen))) - seen)


def knows(host: Host, name: str) -> bool:
    return name in {each["name"] for each in host.get("endpoints")}


def test_an_endpoint_moved_to_and_fro_is_missed_only_while_it_is_attached_nowhere(
    lab3: Lab, overlay: str, attach: Attach, stack: ExitStack
) -> None:
    first, second, third = lab3.hosts
    moving = attach(first, overlay, "--name", "web")
    watchers = [attach(host, overlay) for host in lab3.hosts]
    for host in lab3.hosts:
        host.wait_rows(moving.mac, *(each.mac for each in watchers))
    for here, there in ((first, second), (second, first)):
        running = [Watcher(stack, each, ip) for each in watchers for ip in moving.ips]
        for each in running:
            each.wait_for_replies()
        start = time.monotonic()
        here.json("detach", overlay, "--netns", moving.path)
        wait_for("the new host knows of the detach", 25, lambda at=there: not knows(at, "web"))
        moved = attach(there, overlay, "--name", "web", "--ip", moving.v4)

        def known(at: Host = there, endpoint: str = moved.endpoint["id"]) -> bool:
            return bool(at.get("endpoints", "reached", endpoint)["silent"] == [])

        wait_for("the others have it in their kernels", 25, known)
        nowhere = time.monotonic() - start
        for each in running:
            each.wait_for_replies()
            lost = each.lost()
            assert lost, "the move was seen"
            assert lost == list(range(lost[0], lost[-1] + 1)), "one gap, and nothing lost before or after"
            assert len(lost) <= nowhere / EVERY_S + GRACE
        assert (moved.ips, moved.mac, moved.endpoint["id"]) == (moving.ips, moving.mac, moving.endpoint["id"])

        def told(to: str = there.name, by: str = here.name) -> bool:
            found = [e for e in third.events() if e["kind"] == "endpoint-moved" and e["name"] == "web"]
            return bool(found) and (found[-1]["host"], found[-1]["from_host"]) == (to, by)

        wait_for("the third host tells of the move", 25, told)
        moving = moved
