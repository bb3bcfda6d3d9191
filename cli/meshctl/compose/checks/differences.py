"""Lists how a placed project differs from what its files ask for, where that is no reason to refuse."""

from collections.abc import Iterator

from meshctl.compose.model import data
from meshctl.compose.model.paths import exists, has_files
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
    yield from _mount_warnings(plan)
    for name in plan.starting():
        if project.services[name].get("network_mode") == "host":
            yield f"{name} uses the host's network, so it reaches remote containers only by published ports"
        if project.services[name].get("use_api_socket"):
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
    revisions = {host: each.number for host, each in plan.before.revisions().items()}
    latest = max(revisions, key=revisions.__getitem__, default=plan.me)
    if plan.me in revisions and revisions[plan.me] < revisions[latest] and not plan.all_hosts:
        yield f"this host lacks revision {revisions[latest]}; to get it, run: meshctl compose fetch {latest}"
    older = [
        host for host, each in plan.before.hosts.items() if not each["error"] and not each["guards_data"]
    ]
    if older and any(each.written_at for each in plan.stores):
        yield (
            f"meshd on {format_names(older)} is an earlier version that cannot protect the project's data: "
            "containers there may call a second copy of a service, and `up` there neither checks nor records "
            "where the data is; upgrade it, and until then also confirm each move on this host"
        )


def _mount_warnings(plan: Plan) -> Iterator[str]:
    for store in data.declared_mounts(plan.project):
        if str(store.path) in plan.incoming | plan.prepared:
            continue
        users = format_names(store.users.intersection(plan.starting()))
        if users and store.name.endswith("/docker.sock"):
            yield f"through Docker's socket, {users} can see only this host's containers"
        elif users and store.kind == "folder" and not has_files(store.path):
            is_new_data = store.is_at(data.DATA_PATH) or (
                store.written_at and store.is_disposable and not store.is_at(data.CONFIG_FILE)
            )
            if not exists(store.path) and not is_new_data:
                yield f"{store.name} is missing on this host, so {users} gets an empty folder"
            elif store.seems_to_be_a_file and not is_new_data:
                yield f"{store.name} is an empty folder on this host, but {users} seems to expect a file"
