"""Carries out the changes of `meshctl apply` in a safe order.

A flow that is allowed both before and after is never interrupted, and one that is denied in both never
passes. model/order.py decides which policy changes precede the changes to services, and which follow. Also:

* Ports are unpublished first and published last, because a published port is a way in from outside. A LAN
  address stays with its holder meanwhile, and handover.py spares its ports where that is safe.
* WireGuard clients are removed first and added last, for the same reason.
* A new network is created after its policy, so that its first endpoint is protected.
* Networks are removed before others are created, so that a new one can take over a subnet.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from meshd.core.plan import portranges
from meshd.errors import MeshdError
from meshd.features.dns import records as dns
from meshd.features.networks import adopted
from meshd.features.networks.ensure import create_once
from meshd.features.networks.removal import remove_network
from meshd.features.networks.update import update_network
from meshd.features.policy.apply import clients
from meshd.features.policy.apply.context import ApplyContext
from meshd.features.policy.apply.handover import early_services
from meshd.features.policy.apply.plan import Target
from meshd.features.policy.apply.survey import Plan
from meshd.features.policy.enforce.propagation import RECORDS_AT_ONCE, Rollout
from meshd.features.policy.model.order import Step, order
from meshd.features.services import manage
from meshd.features.services.model.spec import PORTS_MAX, ServiceRequest, ServiceUpdate, Settings
from meshd.features.services.model.table import service_id
from meshd.model import Kind, NetworkId, text_ip


async def execute(apply_ctx: ApplyContext, plan: Plan) -> list[str]:
    """Make a plan's changes and return warnings. If it raises MeshdError, the plan may be half applied."""
    run = _Run(apply_ctx, plan.targets)
    try:
        await clients.remove_all(await apply_ctx.clients.get(), plan.clients.remove)
        await run.all()
        for name, ip in plan.dns_add:
            await dns.add(apply_ctx.cluster, dns.RecordRequest(name, text_ip(ip)))
        for name, ip in plan.dns_remove:
            await dns.remove(apply_ctx.cluster, name, text_ip(ip))
        run.warnings += await clients.add_all(await apply_ctx.clients.get(), plan.clients.add)
    except MeshdError as error:
        error.what = f"{error.cause}; the file may have been applied in part"
        again = "apply the file again to finish; --dry-run shows what is left"
        error.hint = f"{error.hint}; then {again}" if error.hint else again
        raise
    return [*dict.fromkeys(run.warnings), *run.rollout.warnings()]


class _Run:
    """Makes one plan's changes to networks, services and policy."""

    def __init__(self, apply_ctx: ApplyContext, targets: Sequence[Target]) -> None:
        self._apply_ctx = apply_ctx
        cluster = apply_ctx.cluster
        self._cluster, self._targets = cluster, targets
        # Each network's services after the changes that have been made so far.
        self._services: dict[NetworkId, Mapping[str, Settings]] = {}
        self._began_ms = cluster.clock.wall_ms()
        self.rollout = Rollout(cluster)
        self.warnings: list[str] = []

    async def all(self) -> None:
        for target in self._targets:
            if target.remove:  # removing a network also removes its services and policy
                await remove_network(self._cluster, target.present.id.hex())
        self._targets = [target for target in self._targets if not target.remove]
        orders = [order(target.present.policy, target.policy) for target in self._targets]
        early = {target.present.id: early_services(target, self._targets) for target in self._targets}
        await self._set_services(lambda target: early[target.present.id], manage.Phase.TAKING_OVER)
        await self._set_services(lambda target: _with_common_ports(early[target.present.id], target.services))
        for steps in zip(*(each.before for each in orders), strict=True):
            await self._commit_step(steps)
        for target in self._targets:
            await self._change_network(target)
        await self._set_services(lambda target: _with_common_ports(target.services, early[target.present.id]))
        for steps in zip(*(each.after for each in orders), strict=True):
            await self._commit_step(steps)
        await self._set_services(lambda target: target.services)

    async def _commit_step(self, steps: Iterable[Step]) -> None:
        """Commit one step of policy changes for each network, and wait until all hosts enforce the step."""
        editor = self._apply_ctx.editor
        await self.rollout.commit([
            item
            for target, step in zip(self._targets, steps, strict=True)
            for item in editor.records_of(
                step, local=target.present.network.driver == "bridge", now_ms=self._began_ms
            )
        ])  # fmt: skip

    async def _change_network(self, target: Target) -> None:
        if target.create is not None:
            # If the file names no subnets, use those that planning chose: the file's tests ran on them.
            subnets = tuple(subnet.cidr for subnet in target.present.network.subnets)
            request = msgspec.structs.replace(target.create, subnets=target.create.subnets or subnets)
            await create_once(self._cluster, self._apply_ctx.cluster_lock, request, target.present.id)
        if target.restore is not None:
            await adopted.restore_name(self._cluster, target.restore)
        for update in target.updates:
            await update_network(
                self._cluster,
                self._apply_ctx.service_ctx.address_ctx.grant_requests,
                target.present.id.hex(),
                update,
            )

    async def _set_services(
        self, wanted: Callable[[Target], Mapping[str, Settings]], phase: manage.Phase = manage.Phase.INTERIM
    ) -> None:
        """Give each network exactly the services that ``wanted`` returns, and wait for all hosts."""
        changed = []
        for target in self._targets:
            network, after = target.present.id, wanted(target)
            before = self._services.get(network, target.present.services)
            for name in sorted(
                before.keys() | after.keys(), key=after.__contains__
            ):  # removals come first, because they free addresses
                if before.get(name) != after.get(name):
                    await self._set_service(network, name, before.get(name), after.get(name), phase)
                    changed.append(service_id(network, name))
            self._services[network] = after
        items = [item for id_ in changed if (item := self._cluster.store.get(Kind.SERVICE, id_))]
        for start in range(0, len(items), RECORDS_AT_ONCE):
            await self.rollout.confirm(items[start : start + RECORDS_AT_ONCE])

    async def _set_service(
        self,
        network: NetworkId,
        name: str,
        before: Settings | None,
        after: Settings | None,
        phase: manage.Phase,
    ) -> None:
        path = f"{network.hex()}/{name}"
        if after is None:
            await manage.remove(self._apply_ctx.service_ctx, path)
        elif before is None:
            request = ServiceRequest(network.hex(), name, **after._asdict())
            self.warnings += (await manage.create(self._apply_ctx.service_ctx, request, phase=phase)).warnings
        else:
            changes = ServiceUpdate(**after._asdict())
            self.warnings += (
                await manage.update(self._apply_ctx.service_ctx, path, changes, phase=phase)
            ).warnings


def _with_common_ports(
    services: Mapping[str, Settings], others: Mapping[str, Settings]
) -> dict[str, Settings]:
    """Copy ``services``, keeping only the ports and addresses that ``others`` publishes for them too."""
    found = {}
    for name, settings in services.items():
        theirs = portranges.parse_known(others[name].published if name in others else ())
        both = (own.common(other) for own in portranges.parse_known(settings.published) for other in theirs)
        found[name] = settings._replace(published=tuple(map(str, filter(None, both)))[:PORTS_MAX])
    return found
