"""Compare what this checkout offers with the lists beside this file, or add to them.

python -m tests.offered          # fails where something is gone
python -m tests.offered --add    # adds what is new; takes nothing away
"""

import sys

from tests.offered import commands, daemon, lists, worker

LISTS = {
    "commands": commands.commands,
    "usage": commands.usage,
    "settings": daemon.settings,
    "http": daemon.http,
    "options": daemon.options,
    "alarms": daemon.alarm_kinds,
    "events": daemon.events,
    "metrics": daemon.metrics_page,
    "files": daemon.files,
    "cni": daemon.cni,
    "docker": daemon.docker_plugin,
}
"""A list's name -> what tells its lines as of now."""

if __name__ == "__main__":
    if sys.argv[1:] == ["--add"]:
        for name, tell in LISTS.items():
            lists.add(name, tell())
        worker.record()
    elif gone := [f"{name}.txt: {line}" for name, tell in LISTS.items() for line in lists.gone(name, tell())]:
        sys.exit("\n".join([*gone, lists.HINT]))
    if problem := worker.find_problem():
        sys.exit(problem)
