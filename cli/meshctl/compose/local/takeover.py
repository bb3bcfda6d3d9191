"""Creates a project's networks, in place of those that Compose created while it ran on one host."""

from meshctl import dockercli
from meshctl.client import Client
from meshctl.compose.files import override
from meshctl.compose.local.waiting import ELSEWHERE, Waiter
from meshctl.compose.model import data, networks, survey
from meshctl.compose.model.networks import Network
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import Compose
from meshctl.errors import Failed, SubnetOverlap
from meshctl.listing import Record
from meshctl.report import note

ROUTES_S = 45.0  # a host publishes a change of its routes within half a minute


def check_swarm_released_data(plan: Plan) -> None:
    """Raise Failed if a Swarm task on this host still mounts a database that a service is about to use.

    This is not among the plan's checks, so that --dry-run works while the stack runs.
    """
    for store in plan.stores:
        if not (store.is_at(data.DATABASE_PATH) and store.users.intersection(plan.starting())):
            continue
        source = store.path if store.kind == "folder" else store.source
        filters = ("--filter=label=com.docker.swarm.task", f"--filter=volume={source}")
        if tasks := dockercli.run_for_output(None, "ps", "--format={{.Names}}", *filters).split():
            raise Failed(
                f"Swarm's {format_names(tasks)} still uses the {store}; no container was started",
                "run docker stack rm STACK on a manager, and repeat this command once that task has stopped",
            )


def set_up_networks(client: Client, original: Compose, plan: Plan, timeout: float) -> set[str]:
    """Create the networks in the cluster and in Docker. Return the services that had to be stopped."""
    wanted = plan.networks.values()
    made = {
        each.name: _create_cluster_network(client, plan, each, timeout)
        for each in wanted
        if not each.is_subnet_still_taken()
    }
    outdated = {each.outdated["Id"] for each in wanted if each.outdated}
    present = {each["service"] for each in plan.before.containers(plan.me)} & plan.project.services.keys()
    stopped = present if outdated else set()
    added = []
    try:
        if stopped:
            note(f"stopping {format_names(stopped)} to replace Docker's networks; volumes are kept")
            original.run("stop", *sorted(stopped))
        if outdated:
            dockercli.run_for_output(None, "network", "rm", *outdated)
        made |= {
            each.name: _create_cluster_network(client, plan, each, timeout)
            for each in wanted
            if each.is_subnet_still_taken()
        }
        for name in made.keys() - {each["Name"] for each in dockercli.meshd_networks(None)}:
            dockercli.create_network(made[name], None, name)
            added.append(name)
    except Failed as error:
        running = sorted(stopped & plan.before.running(plan.me))
        if not running or override.host_override_path(plan.project.name).exists():
            raise
        if added:
            dockercli.run_for_output(None, "network", "rm", *added)
        original.run("up", "--detach", "--force-recreate", *running)
        raise Failed(f"{error.what}; the project runs on this host alone again", error.hint) from None
    return stopped


def _create_cluster_network(client: Client, plan: Plan, network: Network, timeout: float) -> Record:
    """Create a cluster network. If the project's old network has its subnet, wait for that host."""
    waiter = Waiter(timeout, ELSEWHERE)
    routes = None
    while True:
        try:
            return networks.ensure(client, network)
        except SubnetOverlap as error:
            if error.host in unmigrated_hosts(client, plan):
                routes = Waiter(ROUTES_S, "")
                goal = f"meshctl compose up on {error.host}, whose containers have its subnet"
                waiter.pause([f"network {network.name} waits for {goal}"])
            elif routes and not routes.is_over():
                routes.pause([])
            else:
                raise Failed(
                    f"network {network.name} cannot be created: {error.what}",
                    "`ip route` on that host shows what has the subnet; br-ID is a Docker network\n"
                    "free the subnet and wait half a minute, or choose another in an override file",
                ) from None


def unmigrated_hosts(client: Client, plan: Plan) -> list[str]:
    """Return the other hosts on which the project is still on Docker's own networks."""
    names = {each.name for each in plan.networks.values()}
    now = survey.query_hosts(
        client, plan.project.name, hosts={plan.me, *filter(plan.before.containers, plan.before.hosts)}
    )
    return [
        host
        for host in sorted(now.hosts.keys() - {plan.me})
        if any(names.intersection(each["networks"]) for each in now.containers(host))
        if not any(each["meshd"] for each in now.containers(host))
    ]
