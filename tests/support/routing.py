"""Writes route sets into a real kernel, as the reconciler does."""

from meshd.core.plan.narrowroutes import PathMtuRoutes
from meshd.system.agent.routing import RouteReconciler


def write_routes(keeper: RouteReconciler, *sets, cluster="0" * 8, deletions=True):
    """Run one comparison, and return the names of the repaired entries."""
    keeper.begin({each: each.wanted() for each in sets if each.active}, cluster, check=True)
    keeper.finish((), deletions=deletions)
    assert keeper.error is None
    return keeper.take_repaired_entries()


def keeper_of(kernel) -> RouteReconciler:
    return RouteReconciler(kernel.routing, kernel.has_other_cluster)


def write_limits(kernel, mtus, cluster="0" * 8):
    """Write the limits for narrow paths, as a newly started daemon would."""
    routes = PathMtuRoutes(4789)
    routes.set_route_mtus(mtus)
    write_routes(keeper_of(kernel), routes.limits, cluster=cluster)


def write_tunnel_mtus(kernel, source, mtus):
    routes = PathMtuRoutes(4789)
    routes.set_tunnel_routes(kernel.tunnel_routes.copies(source, mtus))
    write_routes(keeper_of(kernel), routes.tunnels)
