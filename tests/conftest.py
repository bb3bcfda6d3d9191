"""What all tests share: marks by folder, seeds of simulations, hypothesis profiles."""

import gc
import os
import re
import signal
import sys
from collections.abc import Callable, Generator, Sequence
from pathlib import Path

import pytest
import structlog
import trio
from hypothesis import HealthCheck, settings

from meshctl.setup import private_paths
from meshd.system.agent.worker import Worker
from tests.platforms import marker

pytest_plugins = ["tests.privileges", "tests.progress", "tests.retries", "tests.skips", "tests.workers"]

SOAK = os.environ.get("MESHD_SOAK") == "1"
REAL = os.environ.get("MESHD_REAL") == "1"
SOAK_SEEDS = 200
SOAK_EXAMPLES = int(os.environ.get("MESHD_SOAK_EXAMPLES", "2000"))
SOAK_TIMEOUT_S = 1800  # for a test without its own limit; some wait longer than the usual limit by design

collect_ignore = [] if REAL or SOAK else ["real"]  # all of its tests are long

FOLDER_MARKS = {"kernel": ["kernel"], "lab": ["lab", "namespaces"], "real": ["real", "namespaces", "long"]}
"""Many kernel tests need no privileges. The others are skipped by the fixtures that create their namespaces."""
DOCKER_FILES = re.compile(
    r"test_real_(docker.*|compose.*|deploy|tutorial|overlap|lost_state|systemd_docker|systemd_maintenance"
    r"|upgrade_estate)"
)

# No deadline: a busy machine is no failure. The same examples every run: a red test stays red.
settings.register_profile(
    "meshd", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow], max_examples=50
)
settings.register_profile(
    "soak", parent=settings.get_profile("meshd"), derandomize=False, max_examples=SOAK_EXAMPLES
)
settings.load_profile("soak" if SOAK else "meshd")

# structlog's default formats tracebacks with rich, which takes half a second each.
structlog.configure(
    processors=[
        structlog.processors.add_log_level,
        structlog.dev.ConsoleRenderer(exception_formatter=structlog.dev.plain_traceback),
    ]
)

os.umask(0o022)  # the lab's daemons have a user of their own, whatever who runs the tests keeps to himself

# Who runs the tests under nohup or perf, or in a script's background, has some of these ignored, and so would every
# process started here: a shell cannot trap what it was started to ignore, and a container that is interrupted would go on.
for ignored in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
    if signal.getsignal(ignored) == signal.SIG_IGN:
        signal.signal(ignored, signal.default_int_handler if ignored == signal.SIGINT else signal.SIG_DFL)

# What `timeout` and a cancelled CI run send ends the tests as Ctrl-C does: labs are taken down first.
signal.signal(signal.SIGTERM, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--seeds",
        default=f"1-{SOAK_SEEDS}" if SOAK else "",
        help="the seeds for tests with a `seed` argument: N, or FIRST-LAST",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "seeds(count): run with this many seeds by default, instead of one")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    own = any("seed" in str(mark.args[0]) for mark in metafunc.definition.iter_markers("parametrize"))
    if "seed" in metafunc.fixturenames and not own:
        (count,) = metafunc.definition.get_closest_marker("seeds", pytest.mark.seeds(1).mark).args
        first, _, last = (metafunc.config.getoption("--seeds") or f"1-{count}").partition("-")
        metafunc.parametrize("seed", range(int(first), int(last or first) + 1))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    here = Path(__file__).parent
    for item in items:
        folder = item.path.relative_to(here).parts[0]
        for mark in FOLDER_MARKS.get(folder, ()):
            item.add_marker(mark)
        if DOCKER_FILES.fullmatch(item.path.stem):
            item.add_marker("docker")
        if any(mark.args for mark in item.iter_markers("guest")):  # link types are probed in a namespace
            item.add_marker("namespaces")
        if SOAK and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SOAK_TIMEOUT_S))
    if not (REAL or SOAK):  # minutes each, or packages that `make test` does not install
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("long")])
        items[:] = [item for item in items if not item.get_closest_marker("long")]


def pytest_runtest_setup(item: pytest.Item) -> None:
    gc.collect(0)  # freeing the previous test's objects is cheapest now, while they are in the CPU's cache
    marker.check(item)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the imported modules and collected tests, which live until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(50_000)  # the default of 700 allocations makes it run thousands of times a second
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer() -> Generator[None, bool, bool]:
    """Have a test's timeout come again and again: its way out may wait too, as ``with Popen`` does for its process."""
    done = yield
    left, _ = signal.getitimer(signal.ITIMER_REAL)
    signal.setitimer(signal.ITIMER_REAL, left, left)
    return done


class Opened:
    """This checkout and its Python as another user can use them, also where that user cannot reach it (a clone made
    under umask 077): by mounts in a namespace of the command's own."""

    ROOT = Path(__file__).resolve().parent.parent
    TREES = (".venv", "meshd", "cli", "tests")

    def argv(self, become: Sequence[str], *args: str) -> list[str]:
        """Return the command that runs our Python with ``args`` after ``become`` (setpriv and its flags)."""
        modules = f"PYTHONPATH={self.ROOT}:{self.ROOT}/cli"
        command = [*become, "env", modules, "PYTHONDONTWRITEBYTECODE=1", sys.executable, *args]
        hidden = private_paths.script_arguments(
            [Path(sys.base_prefix), *(self.ROOT / tree for tree in self.TREES)]
        )
        if not hidden:
            return command
        script = f'{private_paths.SHOW}\nexec "$@"'
        alone = ["unshare", "--mount", "--propagation", "private"]
        return [*alone, "sh", "-euc", script, "sh", *hidden, "--", *command]


@pytest.fixture
def inline_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have workers do their jobs in the loop's own thread: neither a clock that jumps nor a wait for quiet outruns them."""

    async def run(_worker: Worker, function: Callable[..., object], *args: object) -> object:
        await trio.lowlevel.checkpoint()
        return function(*args)

    monkeypatch.setattr(Worker, "run", run)


@pytest.fixture(scope="session")
def opened() -> Opened:
    return Opened()
