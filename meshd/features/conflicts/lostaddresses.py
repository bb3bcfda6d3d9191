"""Reports the address that a service loses when another host has created the same service concurrently.

Both addresses cannot stay: every host, of any version, releases the earlier one (services/model/records.py).
So each host that knew it warns while one of its endpoints is old enough to have looked it up.
"""

import msgspec
import structlog
import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.state import edits
from meshd.core.state.store import Change
from meshd.features.services.model import records
from meshd.features.services.model.table import service_id
from meshd.model import Item, Key, Kind, LostAddress, Service, text_first, text_ip
from meshd.system.agent.cluster import Cluster

log = structlog.get_logger()

CHANGED = AlarmKind("service-address-changed", check="services")
# Connected hosts that start a labelled container at once also both create its service, but agree this soon.
RACE_S = 2.0
KEPT_MS = 7 * 24 * 3600 * 1000  # the least time for which new endpoints and services avoid a lost address
_RANK = 1 << 65  # if addresses run short, those of stopped containers go first (addresses/former.py)


class LostServiceAddresses:
    """The lost addresses that this host knew, by the id of their grant. There is one per daemon."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lost: dict[bytes, LostAddress] = {}
        self._racing_until: dict[bytes, float] = {}  # for the services that a label has just created
        self._saving = trio.Lock()

    def load(self, change: Change) -> None:
        """Take up a loss that the daemon's previous run has saved."""
        if isinstance(change.body, LostAddress) and not self._saving.locked():
            self._add(change.key.id, change.body)

    def service_changed(self, change: Change) -> None:
        """Note a service's address as lost if a concurrent creation has replaced its record."""
        clock = self._cluster.clock
        before = change.before
        after = change.item
        if after is None or (before and before.version.incarnation == after.version.incarnation):
            return
        is_race = clock.now() < self._racing_until.pop(after.id, 0)
        if isinstance(change.body, Service) and change.body.label:
            self._racing_until[after.id] = clock.now() + RACE_S
        if before is None or is_race or (old := records.service_releasing_address(before, after)) is None:
            return
        if edits.overwrites_concurrent_edit(after, before) or not edits.has_version_history(after):
            log.warning("service lost its address", service=old.name, address=_format_addresses(old.ips))
            self._add(old.grant, LostAddress(old.network, old.name, old.index, old.ips, clock.wall_ms()))
            self._cluster.tasks.background(self.review)

    def _add(self, id_: bytes, lost: LostAddress) -> None:
        self._lost[id_] = lost
        self._cluster.usage.hold_for_returning_container(lost.network, lost.index, _RANK + lost.lost_ms)

    async def review(self) -> None:
        """Update the alarm, and forget old losses. Raises Unavailable on a disk error."""
        cluster = self._cluster
        now = self._cluster.clock.now()
        self._racing_until = {id_: until for id_, until in self._racing_until.items() if now < until}
        if not self._lost:
            return
        for id_, lost in [*self._lost.items()]:
            if cluster.clock.wall_ms() > lost.lost_ms + KEPT_MS and not self._affected_endpoint_names(lost):
                cluster.usage.release_container_hold(lost.network, lost.index, _RANK + lost.lost_ms)
                del self._lost[id_]
        cluster.alarms.update(CHANGED, self._lost_address_alarm())
        await self._save()

    async def dismiss(self) -> int:
        """Stop reporting the losses, and return their number. Raises Unavailable on a disk error."""
        ids = [id_ for id_, lost in self._lost.items() if self._affected_endpoint_names(lost)]
        self._lost |= {id_: msgspec.structs.replace(self._lost[id_], dismissed=True) for id_ in ids}
        await self.review()
        return len(ids)

    def _current_service_ips(self, lost: LostAddress) -> tuple[bytes, ...]:
        item = self._cluster.store.get(Kind.SERVICE, service_id(lost.network, lost.name))
        return () if item is None or item.dead else records.body_of(item).ips

    def _affected_endpoint_names(self, lost: LostAddress) -> set[str]:
        """Return the names of the local endpoints to warn about, because they may still use the address."""
        if lost.dismissed or self._current_service_ips(lost) in ((), lost.ips):
            return set()
        endpoints = self._cluster.endpoints
        local = (endpoints[id_] for id_ in endpoints.at(lost.network, self._cluster.me))
        return {each.name for each in local if each.created_ms <= lost.lost_ms}

    def _lost_address_alarm(self) -> Alarm | None:
        changes = []
        callers = set[str]()
        for lost in self._lost.values():
            if names := self._affected_endpoint_names(lost):
                callers |= names
                name = f"{self._cluster.networks.display_name(lost.network)}/{lost.name}"
                changes.append(
                    f"{name} from {_format_addresses(lost.ips)} to "
                    f"{_format_addresses(self._current_service_ips(lost))}"
                )
        if not changes:
            return None
        return CHANGED(
            "a service changed its address, because hosts that could not reach each other both created it: "
            + text_first(sorted(changes)),
            "the old address no longer answers, so restart the containers that may remember it "
            f"({text_first(sorted(callers))}); if none of them does",
            remedy=shell.meshctl("status", "--dismiss"),
        )

    async def _save(self) -> None:
        async with self._saving:
            saved = {item.id: item for item in self._cluster.store.all(Kind.LOST_ADDRESS)}
            items = [
                Item(Kind.LOST_ADDRESS, id_, edits.edit_version(saved.get(id_), self._cluster.me, 0), lost)
                for id_, lost in self._lost.items()
                if id_ not in saved or saved[id_].body != lost
            ]
            forget = [Key(Kind.LOST_ADDRESS, id_) for id_ in saved.keys() - self._lost.keys()]
            if items or forget:
                await self._cluster.writer.commit(items, forget)


def _format_addresses(ips: tuple[bytes, ...]) -> str:
    return " and ".join(map(text_ip, ips))
