"""Writes route sets into a real kernel, as the reconciler does."""

from meshd.core.plan.narrowroutes import NarrowRoutes
from meshd.system.agent.routing import RouteKeeper


def write_routes(keeper: RouteKeeper, *sets, cluster="0" * 8, deletions=True):
    """Run one comparison, and return the names of the repaired entries."""
    keeper.begin({each: each.wanted() for each in sets if each.active}, cluster, check=True)
    keeper.finish((), deletions=deletions)
    assert keeper.error is None
    return keeper.take_repaired()


def keeper_of(kernel) -> RouteKeeper:
    return RouteKeeper(kernel.routing, kernel.has_other_cluster)


def write_limits(kernel, mtus, cluster="0" * 8):
    """Write the limits for narrow paths, as a newly started daemon would."""
    routes = NarrowRoutes(4789)
    routes.put_limits(mtus)
    write_routes(keeper_of(kernel), routes.limits, cluster=cluster)


def write_tunnel_mtus(kernel, source, mtus):
    routes = NarrowRoutes(4789)
    routes.put_tunnels(kernel.tunnel_routes.copies(source, mtus))
    write_routes(keeper_of(kernel), routes.tunnels)
