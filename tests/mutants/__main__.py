"""Puts bugs into the product, one at a time, and lists those that no unit or kernel test catches.

A second run tries only what was not caught, against tests that are new or changed. Some bugs change nothing that anybody
could see, and some are caught by simulations or labs alone: the list is for reading. After a change of the product,
or of what tests share, remove .cache/mutants: to record all tests anew takes a few minutes."""

import argparse
import multiprocessing
import os
import random
import sys
import time
from pathlib import Path

import pytest

from tests.mutants import reach
from tests.mutants.bugs import Bug, bugs_of
from tests.mutants.trial import Trial, chosen

PYTEST = ["-qq", "--no-summary", "--assert=plain", "--timeout=0", "--basetemp=/tmp/t", "-pno:cacheprovider"]


def run_pytest(files, plugin) -> None:
    """Run pytest in a process of its own, since it can collect only once in each."""
    if files:
        args = [*PYTEST, *sorted(map(str, files))]
        process = multiprocessing.get_context("fork").Process(target=pytest.main, args=(args, [plugin]))
        process.start()
        process.join()


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/mutants/run", description=__doc__)
    parser.add_argument("paths", nargs="+", type=Path, help="source files or folders")
    parser.add_argument("--budget", type=float, default=1.5, help="seconds of tests for each bug")
    parser.add_argument("--again", action="store_true", help="try what was not caught against old tests too")
    parser.add_argument("--sample", type=int, help="draw so many bugs at random, and try them anew")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--list", action="store_true", help="try nothing: list what is known")
    options = parser.parse_args()
    if os.access("/", os.W_OK):
        sys.exit("code with bugs must not write to this machine: use tests/mutants/run")
    files = [file for path in options.paths for file in (sorted(path.rglob("*.py")) or [path])]
    bugs = [(file, bug) for file in files for bug in bugs_of(file)]
    if options.sample:
        bugs = random.Random(options.seed).sample(bugs, min(options.sample, len(bugs)))
    if not options.list:
        changed = reach.outdated()
        run_pytest(changed, reach.Recorder(changed))
    begun, todo, unreached = time.time(), {}, set()
    tests = [test for file in reach.files() for test in reach.recorded(file)]
    for file in files:
        near, results = [test for test in tests if str(file) in test.places], reach.load(file)
        for bug in (bug for of, bug in bugs if of == file):
            some = [test for test in near if bug.place in test.places[str(file)]]
            last = 0 if options.sample else results.get(bug.name, 0)
            if not some:
                unreached.add(bug)
            if not isinstance(last, str) and (
                new := [test for test in some if options.again or test.at > last]
            ):
                todo.setdefault(file, []).append((bug, chosen(file, new, options.budget)))
    if not options.list:
        needed = {test.id.partition("::")[0] for each in todo.values() for _, some in each for test in some}
        run_pytest(needed, Trial(todo, begun))
    report(bugs, unreached)


def report(bugs: list[tuple[Path, Bug]], unreached: set[Bug]) -> None:
    results = {file: reach.load(file) for file in dict(bugs)}
    left = [(file, bug) for file, bug in bugs if not isinstance(results[file].get(bug.name), str)]
    for file in sorted(dict(left)):
        print(file)
        for bug in sorted((bug for of, bug in left if of == file), key=lambda bug: bug.old.lineno):
            state = (
                "unreached" if bug in unreached else "survived" if bug.name in results[file] else "untried"
            )
            print(f"  {bug.old.lineno} {state}: {bug.what}")
    print(f"{len(bugs) - len(left)} of {len(bugs)} bugs caught")


if __name__ == "__main__":
    main()
