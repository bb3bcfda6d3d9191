"""Keeps this host's clients connected, and disconnects them for good.

A client's only way into its network is its endpoint's veth pair. The daemon deletes that itself, so removing
a client does not depend on the helper.
"""

import base64
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog
import trio

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.core.state.attachments import CLIENT_IFNAME, CLIENT_RUNTIME
from meshd.core.state.networks.retired import is_retired
from meshd.core.wire.keys import derive
from meshd.errors import MeshdError, NotFound
from meshd.features.clients import helper
from meshd.features.clients.helper import ClientReport, DesiredClient, HelperUnavailable
from meshd.features.clients.records import ClientId, ClientTable, attachment_owner
from meshd.features.endpoints.attach import attach
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach_in_batches
from meshd.features.endpoints.reclaim import reclaim_and_retry
from meshd.features.endpoints.request import (
    AttachedEndpoint,
    AttachRequest,
    CheckedRequest,
    Netns,
    RequestingContainer,
)
from meshd.features.networks import networks
from meshd.model import ContainerRef, EndpointId, Key, Kind, text_first, text_id, text_ip
from meshd.system.storage import identity

log = structlog.get_logger("meshd.clients")

RETRY_S = 20.0  # the pause after the helper has failed twice to connect a client
RELEASE_S = 3.0  # how long a removal waits for the helper to free the client's UDP port

DOWN = AlarmKind("client-down", check="clients")
RESTORED = AlarmKind("client-restored", check="clients")
RETIRED = AlarmKind("client-in-retired-subnet", check="clients")


class ClientReconciler:
    """Makes the helper and the endpoints match this host's client records."""

    def __init__(self, ctx: EndpointContext, table: ClientTable, host_key: bytes) -> None:
        self._ctx = ctx
        self._cluster = ctx.cluster
        self._table = table
        self._host_key = host_key
        # Held while a client's record or endpoint changes, so that no attach can follow a removal.
        self.lock = trio.Lock()
        self._syncing = trio.Lock()
        self.served: dict[ClientId, ClientReport] = {}  # the helper's latest reports
        self._helper_has_clients = False
        self._failures = 0  # consecutive syncs that left a client down
        self._retry_at = 0.0
        # A client with another stamp was added before this host's state was restored.
        self.stamp = identity.state_dir_fingerprint(Path(ctx.cluster.settings.host.state_dir))

    def private_key(self, id_: ClientId) -> bytes:
        """Derive this host's WireGuard key for one client, so that it need not be stored."""
        return derive(self._host_key, None, b"meshd/1 client", (id_,))

    def sync_soon(self) -> None:
        """Start a sync in the background, unless this host has nothing to do with clients."""
        in_use = self._table or self._table.endpoints or self._helper_has_clients
        due = self._cluster.ready and self._cluster.clock.now() >= self._retry_at
        if in_use and due and not self._syncing.locked():
            self._cluster.tasks.background(self.sync)

    def handle_removal_record(self, id_: ClientId) -> None:
        """Remove a client again that a restore has brought back."""
        if id_ in self._table and self._cluster.ready:
            self._cluster.tasks.background(self.sync)

    async def sync(self, *, handshakes: bool = False) -> None:
        """Remove obsolete clients, have the helper serve the others, and update ``served`` and the alarm.

        Raises KernelError, or Unavailable on a disk error.
        """
        table = self._table
        remedy = ""
        async with self._syncing:
            async with self.lock:
                for id_ in (obsolete := table.obsolete_clients()):
                    log.warning(
                        "a stored client was removed, or its network or host identity is gone",
                        name=table[id_].name,
                    )
                await self.remove(obsolete, table.orphaned_endpoints())
                ids = [id_ for id_, client in table.items() if client.network in self._cluster.networks]
                wanted = {text_id(id_): self._desired_client(id_) for id_ in ids}
                for id_ in ids:
                    self._report_restored(id_)
                    self._report_retired(id_)
            self._helper_has_clients = True
            try:
                reports = await helper.sync_clients(
                    self._cluster.settings.host.run_dir, wanted, handshakes=handshakes
                )
            except HelperUnavailable as error:
                reports, remedy = dict.fromkeys(wanted, ClientReport(error.what, error.hint)), error.remedy
            self._helper_has_clients = bool(ids)
            self.served = {
                id_: reports.get(text_id(id_), ClientReport("the helper ignored it")) for id_ in ids
            }
            self._update_down_alarm(remedy)

    def _desired_client(self, id_: ClientId) -> DesiredClient:
        client = self._table[id_]
        network = networks.get_live_network(self._cluster, client.network)
        subnets = self._cluster.networks[client.network].subnets
        return DesiredClient(
            private_key=self.private_key(id_),
            public_key=client.public_key,
            port=client.port,
            mtu=networks.mtu(self._cluster, network),
            subnets=[each.cidr for each in subnets],
            gateways=[each.gateway for each in subnets],
        )

    def _report_restored(self, id_: ClientId) -> None:
        """Name a client that comes from a backup. No host may be left that knows of its removal."""
        alarms = self._cluster.alarms
        client = self._table[id_]
        if client.stamp == self.stamp:
            alarms.clear(RESTORED, text_id(id_))
            return
        names = self._cluster.networks[client.network].name, client.name
        key = base64.b64encode(client.public_key).decode()
        summary = (
            f"client {client.name} has access to {names[0]}, but comes from a backup or copy of this host's "
            "state, and may have been removed since"
        )
        hint = f"keep it with `{shell.meshctl('client', 'add', *names, '--public-key', key)}`, or remove it"
        remedy = shell.meshctl("client", "rm", *names)
        alarms.report(RESTORED(summary, hint, remedy=remedy, subject=text_id(id_)))

    def _report_retired(self, id_: ClientId) -> None:
        """Name a client whose file is likely to route only a retired subnet into the tunnel."""
        alarms = self._cluster.alarms
        client = self._table[id_]
        network = self._cluster.networks[client.network]
        if not any(is_retired(network, ip) for ip in client.ips):
            alarms.clear(RETIRED, text_id(id_))
            return
        summary = (
            f"client {client.name} is in a retired subnet of {network.name}, and cannot reach the containers "
            "that have moved unless the AllowedIPs in its file list the new subnet"
        )
        remedy = shell.meshctl("client", "move", network.name, client.name)
        hint = "when you can edit that file, run"
        alarms.report(RETIRED(summary, hint, remedy=remedy, subject=text_id(id_)))

    def _update_down_alarm(self, remedy: str) -> None:
        """Raise the alarm if clients are down for the second time in a row. ``remedy`` starts the helper."""
        cluster = self._cluster
        table = self._table
        down = [id_ for id_, each in self.served.items() if each.problem and id_ in table]
        self._failures = self._failures + 1 if down else 0
        self._retry_at = 0.0
        if self._failures < 2:
            cluster.alarms.clear(DOWN)
            return
        if not remedy:  # each attempt builds a namespace, whereas asking for a missing helper is cheap
            self._retry_at = cluster.clock.now() + RETRY_S
        first = self.served[down[0]]
        names = text_first([table[id_].name for id_ in down])
        summary = f"client{'s' if down[1:] else ''} {names} cannot connect: {first.problem}"
        cluster.alarms.report(DOWN(summary, "" if remedy else first.hint, remedy=remedy))

    async def attach(self, id_: ClientId, netns: Netns) -> AttachedEndpoint:
        """Attach the helper's namespace as a client's endpoint, with the addresses that the client had.

        Raises NotFound if the client was removed, and otherwise as an ordinary attach does.
        """
        cluster = self._cluster
        table = self._table
        async with self.lock:
            if (client := table.get(id_)) is None:
                raise NotFound(f"no client has the id {text_id(id_)}")
            former = [
                e for e in table.endpoints_of(id_) if cluster.attachments[e].netns_cookie != netns.cookie
            ]
            await detach_in_batches(self._ctx, former)
            ips = tuple(map(text_ip, client.ips))
            wanted = CheckedRequest(
                AttachRequest(text_id(client.network), netns, CLIENT_IFNAME, client.name, ips=ips),
                mac=None,
                published=(),
                allow=(),
                owner=attachment_owner(id_, client),
                labels=client.labels,
                # While the client is detached, as after a reboot, other endpoints get its address last.
                requester=RequestingContainer(_container_ref(id_)),
            )
            found = await reclaim_and_retry(self._ctx, lambda: attach(self._ctx, wanted))
            # After a reboot, the attach has waited for the other hosts' records. The client has no access
            # until the helper gets this answer.
            if table.was_removed(id_):
                await self.remove([id_])
                raise NotFound(f"client {client.name} was removed")
            if not client.ips:
                fixed = msgspec.structs.replace(client, ips=found.endpoint.ips)
                await cluster.writer.commit([table.item(id_, fixed)])
            await cluster.reconciler.settled()  # an attached host must block the client first (hostguard.py)
            return found

    async def release_address(self, id_: ClientId) -> None:
        """Detach a client, so that the next sync attaches it with new addresses. Hold ``lock``."""
        await detach_in_batches(self._ctx, self._table.endpoints_of(id_))
        without = msgspec.structs.replace(self._table[id_], ips=())
        await self._cluster.writer.commit([self._table.item(id_, without)])

    async def remove(self, ids: Collection[ClientId], strays: Collection[EndpointId] = ()) -> None:
        """Cut clients off and delete their records. ``strays`` are more endpoints to remove. Hold ``lock``.

        Raises KernelError, or Unavailable on a disk error. The records then remain, so a retry finds them.
        """
        cluster = self._cluster
        table = self._table
        formers = self._ctx.former_addresses
        endpoints = {*strays}.union(*map(table.endpoints_of, ids))
        # A detach only logs a failure to delete the device, which would leave the client connected.
        for device in [cluster.attachments[each].host_if for each in endpoints]:
            await cluster.reconciler.in_kernel_thread(cluster.kernel.delete_link, device)
        await detach_in_batches(self._ctx, endpoints)
        for id_ in ids:
            client = table[id_]
            freed = formers.removed(formers.of(client.network, _container_ref(id_), CLIENT_IFNAME))
            # A client that never had an address never had a file either.
            removal = [table.removal(id_)] if client.ips and not table.was_removed(id_) else []
            await cluster.writer.commit([*freed, *removal], [Key(Kind.LOCAL_CLIENT, id_)])
            cluster.alarms.clear(RESTORED, text_id(id_))
            cluster.alarms.clear(RETIRED, text_id(id_))
            log.info("client removed", name=client.name, network=cluster.network_name(client.network))

    async def release_ports(self) -> None:
        """Let the helper free the UDP ports of removed clients. If it is slow, the next sync does that."""
        with trio.move_on_after(RELEASE_S):
            await self.sync()

    async def leave(self) -> None:
        """Remove all clients, because this host has left the cluster."""
        if self._table:
            # If the disk fails, the endpoints are gone all the same, and the daemon must still clean up.
            with suppress(MeshdError):
                async with self.lock:
                    await self.remove([*self._table])
                await self.release_ports()


def _container_ref(id_: ClientId) -> ContainerRef:
    return ContainerRef(CLIENT_RUNTIME, text_id(id_), restartable=True)
