"""The libraries that a daemon loads on a host with one overlay network and an endpoint.

Each costs every host about 30 kB and half a millisecond at start-up. This test keeps out heavy libraries, and
limits the number of library modules. Before you relax it, consider importing the library at its first use, in a
thread, as meshd/api/metrics.py does.
"""

import re
import time
from collections import Counter

from meshctl.lab.daemon import Manager
from meshd.system.agent.housekeeping import HOUSEKEEPING_S

OTHER_MODULES_MAX = 360  # libraries and the standard library; the number varies with Python's version
NEVER_LOADED = {"asyncio", "httpx", "prometheus_client", "pyroute2", "rich", "ssl"}


def test_an_idle_daemon_stays_within_its_budget_of_modules(lab2, attach, new_network):
    one, two = lab2.hosts
    one.stop()
    one.start(manager=Manager(environment={"PYTHONVERBOSE": "1"}))
    network = new_network()
    attach(one, network)
    one.wait_rows(attach(two, network).mac)
    time.sleep(HOUSEKEEPING_S)  # include the imports of periodic jobs

    loaded = set(re.findall(r"(?m)^import '([\w.]+)' #", one.log.read_text()))
    others = Counter(name.partition(".")[0] for name in loaded if not name.startswith("meshd."))
    assert "meshd.daemon" in loaded
    assert not loaded & NEVER_LOADED
    assert others.total() <= OTHER_MODULES_MAX, f"an idle daemon loads more library modules: {others}"
