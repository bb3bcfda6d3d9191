"""Loads the code that a daemon loads on demand.

With all of it imported, ``on_demand`` starts no thread, during which a test's clock would jump.
"""

import importlib
import pkgutil

import meshd
from meshd.api.routes import all_routes


def finish(coroutine):
    """Return the result of a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError(f"{coroutine} has waited")


for module in pkgutil.walk_packages(meshd.__path__, "meshd."):
    importlib.import_module(module.name)

ROUTES = finish(all_routes())
