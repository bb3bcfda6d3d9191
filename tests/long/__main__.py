"""Run the long tests that have not passed at this commit, beginning with those that have waited longest."""

import argparse
import math
import os
import sys

from tests.long import parts, schedule
from tests.platforms.common import BuildError


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.long", description=__doc__)
    parser.add_argument("parts", nargs="*", default=parts.ALL, help=f"default: {' '.join(parts.ALL)}")
    parser.add_argument("--cores", type=float, help="the number of cores to keep busy (default: all)")
    parser.add_argument("--minutes", type=float, help="start no job that is expected to end later than this")
    parser.add_argument(
        "--pytest",
        nargs=argparse.REMAINDER,
        help="run one part in one pytest session with the remaining arguments, and record nothing",
    )
    options = parser.parse_args()
    for part in options.parts:
        if part not in parts.SELECTIONS | parts.SUITES:
            parser.error(f"there is no part '{part}'; choose from {', '.join(parts.ALL)}")

    if options.pytest:
        if len(options.parts) != 1 or options.parts[0] not in parts.SELECTIONS:
            parser.error(f"arguments for pytest need exactly one of the parts {', '.join(parts.SELECTIONS)}")
        if options.minutes is not None or options.cores is not None:
            parser.error("arguments for pytest cannot be combined with a limit on minutes or cores")
        command = parts.SELECTIONS[options.parts[0]].pytest("--progress", "--workers=4", *options.pytest)
        os.execvp(command[0], command)  # noqa: S606 - pytest must get Ctrl-C only once

    cores = options.cores or len(os.sched_getaffinity(0))
    budget_s = math.inf if options.minutes is None else options.minutes * 60
    try:
        jobs = [job for part in dict.fromkeys(options.parts) for job in parts.jobs_of(part)]
        return schedule.run(jobs, cores, budget_s)
    except BuildError as error:
        print(f"error: {error}", file=sys.stderr)
        return schedule.EXIT_FAILED
    except KeyboardInterrupt:
        return schedule.EXIT_INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
