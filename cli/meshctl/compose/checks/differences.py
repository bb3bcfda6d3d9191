"""Lists how a placed project differs from what its files ask for, where that is no reason to refuse."""

from collections.abc import Iterator

from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import Plan

# The keys below `deploy` that only Swarm reads, and what applies instead.
IGNORED = {
    "placement": "placement.toml chooses the hosts",
    "mode": "list each host that should run it in placement.toml",
    "update_config": "`up` replaces the replicas one host at a time",
    "rollback_config": "a failed update is not rolled back",
    "endpoint_mode": "[balance] in placement.toml decides about load balancing",
}
DEFAULTS = ("replicated", "vip")


def plan_warnings(plan: Plan) -> Iterator[str]:
    """Yield the warnings for a plan."""
    project = plan.project
    hosts = plan.placement.hosts
    for key in sorted(project.networks.keys() - plan.networks.keys()):
        users = [name for name, config in project.services.items() if key in config.get("networks", ())]
        if len(frozenset().union(*map(hosts, users))) > 1:
            yield f"network {key} is not a cluster network, so each host has a separate one"
    for name in plan.starting():
        if project.services[name].get("network_mode") == "host":
            yield f"{name} uses the host's network, so it reaches remote containers only by published ports"
        sources = (each.get("source", "") for each in project.services[name].get("volumes", ()))
        if project.services[name].get("use_api_socket") or any(
            each.endswith("/docker.sock") for each in sources
        ):
            yield f"through Docker's socket, {name} can see only this host's containers"
        if project.services[name].get("pre_start") and len(hosts(name)) > 1:
            yield (
                f"the pre_start hooks of {name} run on each of {format_names(hosts(name))}, perhaps at once; "
                "to run a step only once, make it a service that the others await"
            )
        for other, how in project.dependencies(name).items():
            if how.get("restart") and plan.me not in hosts(other) and not plan.all_hosts:
                yield f"{name} is not restarted when {other} is updated, because that runs on another host"
    for key, instead in IGNORED.items():
        values = {name: project.services[name].get("deploy", {}).get(key) for name in project.enabled}
        if names := [name for name, value in values.items() if value and value not in DEFAULTS]:
            yield f"deploy.{key} of {format_names(names)} is ignored: {instead}"
