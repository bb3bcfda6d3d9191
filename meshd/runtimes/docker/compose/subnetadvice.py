"""Works out the `meshctl network update` command that gives a network the subnets of a Compose file."""

from ipaddress import ip_network

import msgspec

from meshd import shell
from meshd.core.state.networks import pools
from meshd.core.state.networks.prefixes import UsedPrefix, UsedPrefixSet
from meshd.core.state.networks.request import NetworkRequest, taken_prefixes
from meshd.core.state.networks.retired import active_subnets, all_subnets
from meshd.core.state.networks.subnets import parse_subnets
from meshd.features.networks import networks, update
from meshd.system.agent.cluster import Cluster
from meshd.system.http.route import RequestContext, Route


class SubnetAdvice(msgspec.Struct, frozen=True):
    """``command`` gives a network the requested subnets and IP families. It is empty if it has them."""

    command: str


async def _advise_on_subnets(cluster: Cluster, call: RequestContext, body: NetworkRequest) -> SubnetAdvice:
    """Return the command that moves a network to the subnets of a request. Nothing is changed."""
    item = networks.find_by_name_or_id(cluster, call.path_value)
    network = networks.settings_from_record(item)
    known = [ip_network(each.cidr) for each in all_subnets(network)]
    active = [ip_network(each.cidr) for each in active_subnets(network)]
    wanted = parse_subnets(body.subnets, "subnet")
    added = [each for each in wanted if each not in known]
    has_ipv6 = any(each.version == 6 for each in active)
    if not added and (has_ipv6 or not body.ipv6):
        return SubnetAdvice("")
    # A pair of subnets is replaced as a whole, so choose those that the file does not name.
    taken = taken_prefixes(cluster.claims, cluster.hosts.values())
    taken.append(UsedPrefixSet(UsedPrefix(each, "") for each in known))
    ranges = cluster.settings.pools
    if any(each.version == 4 for each in active) and all(each.version == 6 for each in added):
        added.insert(0, pools.choose_ipv4_subnet(item.id, network.driver, ranges.v4, taken))
    if (has_ipv6 or body.ipv6) and all(each.version == 4 for each in added):
        added.append(pools.choose_ipv6_subnet(item.id, network.driver, ranges.v6, cluster.secret, taken))
    change = update.NetworkUpdate(
        add_subnets=tuple(map(str, added)),
        gateways=tuple(each for each in body.gateways if any(map(ip_network(each).overlaps, added))),
        retire_subnets=tuple(map(str, active)),
    )
    update.plan_subnet_update(cluster, item.id, network, cluster.claims, change)  # raises if it would fail
    words = [
        *(f"--add-subnet={each}" for each in change.add_subnets),
        *(f"--gateway={each}" for each in change.gateways),
        *(f"--retire-subnet={each}" for each in change.retire_subnets),
    ]
    return SubnetAdvice(shell.meshctl("network", "update", cluster.network_name(item.id), *words))


ROUTES = (Route("POST", "/v1/compose/subnets/{network}", _advise_on_subnets),)
