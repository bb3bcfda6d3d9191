"""Tells a home from a cloud: both are behind NAT, but only the home must call the other site."""

from meshd.core.swim.members import Member
from meshd.system.agent.cluster import Cluster


def members_called_through_nat(cluster: Cluster) -> list[Member]:
    """Return the members at other sites that this host calls from behind NAT, including failed ones.

    A member that is behind NAT itself counts only if its public address is one of this host's seeds.
    """
    if not cluster.members[cluster.me].facts.hidden:
        return []

    def is_server(member: Member) -> bool:
        reach = cluster.node.routes.reach(member.id)
        is_callable = not member.facts.hidden or reach.address in cluster.node.hello_schedule.seeds
        return is_callable and reach.kind in ("nat", "direct")

    skipped = {cluster.me, *cluster.gone()}
    return [member for member in cluster.members.values() if member.id not in skipped and is_server(member)]
