"""Publishes an event when a LAN address moves, and raises an alarm while one is in trouble."""

from meshd.alarms import AlarmKind
from meshd.core.state.store import Change
from meshd.features.lanaddress.wanted import ServicesByLanAddress
from meshd.features.services.model import lanholders
from meshd.features.services.model.table import ServiceTable
from meshd.model import HostId, LanClaims, text_ip
from meshd.system.agent.cluster import Cluster

TROUBLE = AlarmKind("lan-address", check="services")
TOLERATED_S = 10.0  # longer than a move or a restart of the holder's daemon


class LanAddressReporter:
    """Follows all hosts' claims, so that every host reports the same."""

    def __init__(self, cluster: Cluster, table: ServiceTable, wanted: ServicesByLanAddress) -> None:
        self._cluster = cluster
        self._table = table
        self._wanted = wanted
        self._holders: dict[bytes, tuple[int, HostId]] = {}  # each address's latest term, and its holder
        self.troubled_at: dict[bytes, float] = {}  # since when each address has not been "held"

    def index(self, change: Change) -> None:
        """At start-up, note the holders in the stored records, which are no news."""
        if isinstance(change.body, LanClaims) and not self._cluster.tasks.running:
            for claim in (each for each in change.body.claims if each.term):
                held = claim.term, change.key.id
                self._holders[claim.ip] = max(held, self._holders.get(claim.ip, held))

    def report_claim_changes(self, _: object = None) -> None:
        """Publish an event for each address that a host has taken, and note any trouble."""
        cluster = self._cluster
        self.review()
        for ip, before, host in self._moved_addresses():
            cluster.events.publish(
                "lan-address-moved",
                address=text_ip(ip),
                services=self._service_names(ip),
                host=cluster.host_name(host),
                from_host=cluster.host_name(before) if before else "",
                here=host == cluster.me,
            )

    def _moved_addresses(self) -> list[tuple[bytes, HostId, HostId]]:
        """Return the addresses with a new term, each with its former holder (or b"") and its new one."""
        moves = []
        for ip, claims in lanholders.all_claims(self._cluster).items():
            latest = max((each.term, host) for host, each in claims.items())
            before = self._holders.get(ip)
            # A failed host's claim remains when its successor releases the address, which is no move.
            is_news = (
                before is None or latest > before or lanholders.has_current_claims(self._cluster, latest[1])
            )
            if latest[0] and latest != before and is_news:
                self._holders[ip] = latest
                moves.append((ip, before[1] if before else b"", latest[1]))
        return moves

    def review(self) -> None:
        """Update the alarms. Call periodically."""
        cluster = self._cluster
        now = self._cluster.clock.now()
        claims = lanholders.all_claims(cluster) if self._wanted else {}
        states = {ip: lanholders.describe(cluster, ip, claims.get(ip, {})) for ip in self._wanted}
        troubled = {ip: each for ip, each in states.items() if each.state != "held"}
        for ip in self.troubled_at.keys() - troubled.keys():
            del self.troubled_at[ip]
            cluster.alarms.clear(TROUBLE, text_ip(ip))
        for ip, each in troubled.items():
            if now - self.troubled_at.setdefault(ip, now) >= TOLERATED_S:
                summary = (
                    f"LAN address {each.address} of service {', '.join(self._service_names(ip))}: "
                    f"{each.reason}"
                )
                cluster.alarms.report(TROUBLE(summary, each.advice, subject=each.address))

    def _service_names(self, ip: bytes) -> list[str]:
        services = (self._table[id_] for id_ in self._wanted.get(ip, ()))
        return sorted(f"{self._cluster.networks.display_name(each.network)}/{each.name}" for each in services)
