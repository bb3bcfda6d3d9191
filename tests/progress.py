"""``pytest --progress`` prints a line for each tenth of the tests, instead of a dot for each test."""

import time

import pytest

STEPS = 10
SILENCE_S = 60
"""After this long without a line, the next finished test prints one."""


def pytest_addoption(parser):
    parser.addoption("--progress", action="store_true", help="with -q, print progress lines instead of dots")


def pytest_configure(config):
    if config.option.progress and config.option.verbose < 0:
        config.pluginmanager.register(Progress(config))


class Progress:
    def __init__(self, config):
        self._config = config
        self._began = self._printed = time.monotonic()
        self._total = self._done = 0
        self._failed = set()

    def pytest_collection_finish(self, session):
        self._total = len(session.items)
        self._terminal = self._config.pluginmanager.getplugin("terminalreporter")
        self._terminal._show_progress_info = False

    @pytest.hookimpl(wrapper=True)
    def pytest_report_teststatus(self):
        category, _letter, word = yield
        return category, "", word

    def pytest_runtest_logreport(self, report):
        if report.failed:
            self._failed.add(report.nodeid)

    def pytest_runtest_logfinish(self):
        self._done += 1
        now = time.monotonic()
        next_step = self._done * STEPS // self._total > (self._done - 1) * STEPS // self._total
        if next_step or now - self._printed > SILENCE_S:
            self._printed = now
            failed = f", {len(self._failed)} failed" if self._failed else ""
            self._terminal.write_line(
                f"{now - self._began:4.0f} s  {self._done} of {self._total} tests{failed}"
            )
            self._terminal.flush()
