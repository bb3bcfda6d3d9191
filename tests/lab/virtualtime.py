"""Runs the daemons of a stopped lab in this process, on a simulated clock, and counts the first one's work.

    python virtualtime.py NETNS HOST_DIR [NETNS HOST_DIR ...]

Each task step runs in its own daemon's network namespace, and the threads' jobs run in the event loop. The
clock jumps ahead whenever all tasks wait. The output is a JSON object with the counts of one idle minute.
"""

import contextvars
import ctypes
import json
import os
import sys
import time
from collections import Counter, defaultdict
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import trio
import trio.testing
from msgspec.structs import replace

from meshd import config

SETTLE_S, COUNTED_S = 135.5, 60  # the minute begins between the runs of the periodic work
CONFIG = "etc/meshd.toml"
CLONE_NEWNET = 0x40000000
LIBC = ctypes.CDLL(None, use_errno=True)
HOST = contextvars.ContextVar("host", default=None)  # the index of the daemon that a task belongs to
counts = defaultdict(Counter)


def count(kind, name):
    if HOST.get() == 0:
        counts[kind][name] += 1


def name_of(function):
    return name_of(function.func) if isinstance(function, partial) else function.__qualname__


class Steps(trio.abc.Instrument):
    """Switches namespaces. All steps at one instant of the clock count as one wake-up."""

    def __init__(self, namespaces):
        self._namespaces = [os.open(path, os.O_RDONLY) for path in namespaces]
        self._woke_at = 0.0

    def before_task_step(self, task):
        if (host := task.context.get(HOST)) is not None and LIBC.setns(self._namespaces[host], CLONE_NEWNET):
            os._exit(ctypes.get_errno())  # trio would only log an exception
        if host == 0:
            counts["task steps"][task.name] += 1
            if trio.current_time() - self._woke_at > 1e-4:
                self._woke_at = trio.current_time()
                counts["wake-ups"][task.name] += 1


async def inline(function, *args, **_):
    count("thread jobs", name_of(function))
    await trio.lowlevel.checkpoint()
    return function(*args)


def settings_in(folder):
    """Return a lab host's settings, with the paths that its files have outside its mount namespace."""
    settings = config.parse((folder / CONFIG).read_text(), CONFIG)
    host = replace(
        settings.host,
        state_dir=f"{folder}/state",
        run_dir=f"{folder}/run",
        docker_plugin_socket=f"{folder}/run/plugins/meshd.sock",
    )
    return replace(settings, host=host, gossip=replace(settings.gossip, keyring=f"{folder}/etc/keyring"))


async def main(folders):
    time.process_time = time.thread_time = lambda: 0.0  # or a slow machine would lengthen some intervals
    from meshd import daemon
    from meshd.system.agent import housekeeping, wakeups, worker
    from meshd.system.process import log

    def attempt(job, *args, attempt=housekeeping._run_job):
        count("periodic jobs", name_of(job.run))
        return attempt(job, *args)

    phases = defaultdict(float)
    wakeups._PHASE = SimpleNamespace(
        get=lambda: phases[HOST.get()], set=lambda at: phases.update({HOST.get(): at})
    )
    housekeeping._run_job = attempt
    trio.to_thread.run_sync, worker.Worker.run = inline, staticmethod(inline)
    sys.addaudithook(lambda event, args: event == "subprocess.Popen" and count("programs", str(args[1])))
    log.configure(config.LogSettings())
    async with trio.open_nursery() as nursery:
        for index, path in enumerate(map(Path, folders)):
            token = HOST.set(index)
            nursery.start_soon(daemon._run, settings_in(path), path / CONFIG)
            HOST.reset(token)
        await trio.sleep(SETTLE_S)
        counts.clear()
        await trio.sleep(COUNTED_S)
        print(json.dumps(counts), flush=True)
        os._exit(0)


if __name__ == "__main__":
    os.environ["WATCHDOG_USEC"] = "30000000"  # as in meshd.service
    clock = trio.testing.MockClock(autojump_threshold=0.001)
    trio.run(main, sys.argv[2::2], clock=clock, instruments=[Steps(sys.argv[1::2])])
