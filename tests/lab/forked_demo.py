"""The demo with forked daemons and commands (forked.py). In an emulated machine, each import takes seconds."""

import sys

from meshctl.lab import demo
from tests.lab import forked

if __name__ == "__main__":
    with forked.programs():
        sys.exit(demo.main())
