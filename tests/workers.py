"""``pytest --workers N`` collects the tests once, then forks N processes that each run one file at a time.

Collecting takes 6 to 16 seconds of CPU, which pytest-xdist would spend again in every worker. Files with the
mark ``first`` are handed out first, and quick files last, so that all workers finish together. The tests of a file share
a worker, and so their module-scoped fixtures. tests/retries.py chooses the failed files that are then run again.
"""

import multiprocessing
import os
import signal
from collections import deque
from contextlib import suppress
from multiprocessing.connection import wait

import pytest

from tests.retries import Retries, uses_real_processes, with_causes


def pytest_addoption(parser):
    parser.addoption("--workers", type=int, default=0, metavar="N", help="run N test files at a time")


def pytest_exception_interact(node, call):
    """Stop after an interrupt that pytest took for a failure, because a nursery or a failing cleanup wrapped it."""
    if any(isinstance(error, KeyboardInterrupt) for error in with_causes(call.excinfo.value)):
        node.session.shouldstop = "interrupted"


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session):
    option = session.config.option
    interactive = option.usepdb or option.capture == "no"
    if option.workers < 1 or interactive or session.testsfailed or option.collectonly:
        return None  # pytest's own loop takes over

    files = {}
    for item in session.items:
        files.setdefault(item.path, []).append(item)
    retries = Retries(session.config)
    try:
        run(
            session, sorted(files.values(), key=lambda tests: (not is_first(tests), is_quick(tests))), retries
        )
        for path in retries.files_to_run_again():
            run(session, [files[path]], retries)
    finally:
        retries.finish()
    if session.shouldfail:
        raise session.Failed(session.shouldfail)
    return True


def is_first(tests):
    return any(test.get_closest_marker("first") for test in tests)


def is_quick(tests):
    return not any(uses_real_processes(test) or test.get_closest_marker("slow") for test in tests)


def run(session, files, retries):
    """Run files in new workers, and pass their reports to ``retries``."""
    workers = {}
    try:
        for _ in range(min(session.config.option.workers, len(files))):
            worker = Worker(session, files, retries, list(workers))
            workers[worker.connection] = worker
        distribute(session, files, workers)
    finally:
        for worker in workers.values():
            worker.interrupt()
        for worker in workers.values():
            worker.process.join()


def distribute(session, files, workers):
    """Hand out the files and log the workers' reports, until all workers have exited."""
    waiting = deque(range(len(files)))
    while workers:
        for connection in wait(list(workers)):
            worker = workers[connection]
            try:
                reports = connection.recv()
            except (EOFError, ConnectionError):
                workers.pop(connection).finish()
                continue
            if reports:
                worker.log(reports)
                continue
            number = waiting.popleft() if waiting and not session.shouldfail else None
            worker.assign(number)


class Worker:
    """The main process's handle on a worker."""

    def __init__(self, session, files, retries, other_connections):
        self._config, self._files, self._retries = session.config, files, retries
        self._pending = deque()  # the assigned tests that have not been reported yet
        self._last = files[0][0]  # the test that is blamed if the worker fails between tests
        self.connection, theirs = multiprocessing.Pipe()
        folder = self._config._tmp_path_factory.mktemp("worker")
        arguments = session, files, theirs, folder, [self.connection, *other_connections]
        self.process = multiprocessing.get_context("fork").Process(target=work, args=arguments)
        with theirs:
            self.process.start()

    def assign(self, number):
        """Make the worker run the file with this index, or exit if it is None."""
        self._pending = deque(() if number is None else self._files[number])
        with suppress(ConnectionError):  # the next recv() notices
            self.connection.send(number)

    def log(self, reports):
        """Log the serialized reports of the worker's next test."""
        self._last = self._pending.popleft()
        load = self._config.hook.pytest_report_from_serializable
        self._retries.add(self._last, [load(config=self._config, data=data) for data in reports])

    def finish(self):
        """Reap the worker, and report a failure unless it exited normally."""
        self.connection.close()
        self.process.join()
        if self.process.exitcode or self._pending:
            item = self._last = self._pending[0] if self._pending else self._last
            text = f"the worker exited with status {self.process.exitcode}; the rest of this file was not run"
            self._retries.add(
                item, [pytest.TestReport(item.nodeid, item.location, {}, "failed", text, "call")]
            )

    def interrupt(self):
        """Make the worker tear down its fixtures and exit."""
        if self.process.is_alive():
            os.kill(self.process.pid, signal.SIGINT)
        self.connection.close()  # in case the running test swallows the interrupt


class Recorder:
    """A plugin that keeps the reports of the running test."""

    def __init__(self, config):
        self._config = config
        self.reports = []

    def pytest_runtest_logreport(self, report):
        self.reports.append(
            self._config.hook.pytest_report_to_serializable(config=self._config, report=report)
        )


def work(session, files, connection, folder, inherited_connections):
    """Run files in a worker. It sends each test's reports, and an empty list to ask for the next file."""
    # Ctrl-C must arrive only once, through the main process: a second interrupt would abort the teardown.
    os.setpgid(0, 0)
    for inherited in inherited_connections:
        inherited.close()
    config = session.config
    config._tmp_path_factory._basetemp = folder
    capture = config.pluginmanager.getplugin("capturemanager")
    capture.stop_global_capturing()  # its temporary files are shared with the other workers
    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), 1)  # only the main process prints progress
    capture.start_global_capturing()
    capture.suspend_global_capture()
    recorder = Recorder(config)
    config.pluginmanager.register(recorder)

    try:
        with suppress(KeyboardInterrupt, EOFError, ConnectionError):
            connection.send([])
            while (number := connection.recv()) is not None:
                tests = files[number]
                # With the session as the next item, pytest tears down all but the session-scoped fixtures.
                for item, following in zip(tests, [*tests[1:], session], strict=True):
                    config.hook.pytest_runtest_protocol(item=item, nextitem=following)
                    connection.send(recorder.reports)
                    recorder.reports = []
                    if session.shouldfail:
                        break
                connection.send([])
    finally:
        session._setupstate.teardown_exact(None)
