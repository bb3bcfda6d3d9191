"""Decides which failed test files tests/workers.py runs again, and reports the flaky tests.

A busy machine can disturb a test that uses real processes. Its file is run again, alone, after all others. The
failures that no disturbance explains are final: see ``why_final``.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import meshd
from meshctl.lab.host import Host
from meshd.errors import MeshdError
from tests.support.crashes import TRACEBACK, daemons
from tests.support.safety import BrokenPromiseError

REAL_PROCESSES = ("kernel", "lab", "real")
"""The marks of the tests that may be retried. tests/conftest.py sets them by folder."""
FAILED_FILES_MAX = 5
OUR_FRAME = re.compile(r'File "[^"]*/(meshd/(?!tests/|\.venv/)|meshctl/|meshcni/)')
"""Tells a traceback of meshd or meshctl from one of a test's own script."""
RETRIES = pytest.StashKey["Retries"]()


def pytest_addoption(parser):
    parser.addoption(
        "--retries",
        type=int,
        default=2,
        choices=range(3),
        help="with --workers, how often to run a disturbed file again",
    )


@pytest.fixture(scope="module", autouse=True)
def _watch_daemons():
    begin = Host.begin

    def watched(host, *args, **options):
        begin(host, *args, **options)
        daemons.watch_log(host.log)
        daemons.watch_process(host.name, host._process)

    daemons.forget()  # not afterwards: the failure of a teardown is judged when all fixtures have ended
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Host, "begin", watched)
        yield


def pytest_unconfigure():
    daemons.forget()


@pytest.hookimpl(wrapper=True, tryfirst=True)  # the outermost wrapper sees what the others add to the report
def pytest_runtest_makereport(item, call):
    report = yield
    if report.failed and uses_real_processes(item):
        if crash := daemons.crash():
            report.sections.append(("a daemon's crash", crash))
        report.final = "a daemon crashed or logged a traceback" if crash else why_final(call, report)
    return report


def uses_real_processes(item) -> bool:
    return any(map(item.get_closest_marker, REAL_PROCESSES))


def why_final(call, report) -> str:
    """Return why a failure must not be retried, or "" if it may be."""
    errors = list(with_causes(call.excinfo.value)) if call.excinfo else []
    if any(isinstance(error, BrokenPromiseError) for error in errors):
        return "a safety promise was broken"
    output = "\n".join([*map(str, errors), *(text for _, text in report.sections)])
    if (TRACEBACK in output and OUR_FRAME.search(output)) or any(map(_is_bug_in_meshd, errors)):
        return "meshd's code raised an unexpected exception"
    return ""


def with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception, the members of its groups, and the exceptions that were being handled."""
    waiting, seen = [error], set()
    while waiting:
        if (error := waiting.pop()) is not None and id(error) not in seen:
            seen.add(id(error))
            yield error
            waiting += [error.__cause__, None if error.__suppress_context__ else error.__context__]
            waiting += error.exceptions if isinstance(error, BaseExceptionGroup) else ()


def _is_bug_in_meshd(error: BaseException) -> bool:
    """Return whether the daemon's code, running in the test's own process, raised what would crash a daemon."""
    if not isinstance(error, Exception) or isinstance(error, MeshdError | OSError | ExceptionGroup):
        return False
    frames = pytest.ExceptionInfo.from_exception(error).traceback if error.__traceback__ else []
    return bool(frames) and Path(frames[-1].path).is_relative_to(meshd.__path__[0])


def _failure(reports):
    return next((report for report in reports if report.failed), None)


class Retries:
    """Receives every test's reports in the main process, and holds back the failures that may be retried."""

    def __init__(self, config):
        self._config = config
        self._limit = 0 if config.option.maxfail else config.option.retries
        self._logged = set()  # the tests that pytest has counted
        self._held = {}  # test -> the reports of its latest run
        self._first_failures = {}  # test -> report
        self._failed = set()  # the files whose latest run failed
        self._final = {}  # file -> why it is not run again
        config.stash[RETRIES] = self

    def add(self, item, reports):
        """Take the reports of one run of a test."""
        failures = [report for report in reports if report.failed]
        if failures:
            self._failed.add(item.path)
        if failures and self._limit and uses_real_processes(item):
            self._say(f"failed: {item.nodeid}")
            self._held[item] = reports
            self._first_failures.setdefault(item, failures[0])
            # A report without this attribute stands for a worker that has died.
            for reason in filter(None, (getattr(each, "final", "its worker died") for each in failures)):
                self._final.setdefault(item.path, reason)
        elif item in self._held:
            if all(report.passed for report in reports):  # a skip does not make up for a failure
                self._held[item] = reports
        elif item not in self._logged:
            self._log(item, reports)

    def files_to_run_again(self) -> Iterator[Path]:
        """Yield a file for each retry. The caller must run it before it asks for the next."""
        for path in dict.fromkeys(item.path for item in self._held):
            if len(self._failed) > FAILED_FILES_MAX:
                self._final.setdefault(path, f"more than {FAILED_FILES_MAX} files failed")
            for attempt in range(1, self._limit + 1):
                if path in self._failed and path not in self._final:
                    self._failed.remove(path)
                    self._say(f"retry {attempt} of {self._limit}: {self._name(path)}")
                    yield path

    def finish(self):
        """Log the latest result of each test that was held back."""
        for item, reports in self._held.items():
            if _failure(reports) or item not in self._logged:
                self._log(item, reports)

    def summarize(self, terminal):
        """Print the flaky tests with their first failures, and why files were not retried."""
        flaky = [self._first_failures[item] for item, reports in self._held.items() if not _failure(reports)]
        if flaky:
            terminal._add_stats("flaky", flaky)
            terminal.section("FLAKY", yellow=True)
        for report in flaky:
            terminal.write_sep("_", f"first failure of {report.head_line}")
            terminal._outrep_summary(report)
        for report in flaky:
            message = getattr(getattr(report.longrepr, "reprcrash", None), "message", report.longreprtext)
            terminal.write_line(f"FLAKY {report.nodeid} - {message.strip().splitlines()[0]}", yellow=True)
        for path, reason in self._final.items():
            terminal.write_line(f"NOT RETRIED {self._name(path)} - {reason}", red=True)

    def _log(self, item, reports):
        self._logged.add(item)
        hook, where = self._config.hook, {"nodeid": item.nodeid, "location": item.location}
        hook.pytest_runtest_logstart(**where)
        for report in reports:
            hook.pytest_runtest_logreport(report=report)
        hook.pytest_runtest_logfinish(**where)

    def _name(self, path):
        return path.relative_to(self._config.rootpath)

    def _say(self, line):
        terminal = self._config.pluginmanager.getplugin("terminalreporter")
        terminal.write_line(line)
        terminal.flush()


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter, config):
    if RETRIES in config.stash:
        config.stash[RETRIES].summarize(terminalreporter)
