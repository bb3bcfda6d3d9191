"""Builds the dynamic configuration that Traefik's HTTP provider polls. No I/O.

Routes lead to a service's backends, not to its address. The kernel balances connections, and Traefik keeps
its connections open, so through the address one backend would get most requests, even while it drains.
"""

from collections.abc import Collection, Iterator
from typing import Any

from meshd.features.services.model import spec
from meshd.features.services.model.table import ServiceId, ServiceTable
from meshd.model import Address, NetworkId, text_id, text_ip

ENTRY_POINT = "websecure"  # TLS is configured on this entry point, so that the operator chooses certificates
ATTEMPTS = 3  # Traefik retries a request only if it could not be sent to the backend
DIAL_TIMEOUT = "2s"  # by default, a backend on a dead host would hold a request for 30 seconds
SHARED = "meshd"  # the name of the middleware and the transport that all routes use


class HttpsHostNameClaims:
    """Tracks which services claim which HTTPS host names."""

    def __init__(self, table: ServiceTable) -> None:
        self._table = table
        self._names: dict[ServiceId, list[str]] = {}
        table.listeners.append(self._update_service_claims)
        for id_ in table:
            self._update_service_claims(id_)

    def _update_service_claims(self, id_: ServiceId) -> None:
        service = self._table.get(id_)
        # Validate the names again: another host wrote the record, and they become part of Traefik's rules.
        names = (
            [*filter(spec.is_host_name, service.https)]
            if service and spec.default_health_check_port(service)
            else []
        )
        if names:
            self._names[id_] = names
        else:
            self._names.pop(id_, None)

    def claims(self, networks: Collection[NetworkId]) -> dict[str, list[ServiceId]]:
        """Map each host name to the services of these networks that claim it, oldest service first."""
        table = self._table
        ids = [id_ for id_ in self._names if table[id_].network in networks]
        found: dict[str, list[ServiceId]] = {}
        for id_ in sorted(ids, key=lambda id_: (table[id_].created_ms, id_)):
            for name in self._names[id_]:
                found.setdefault(name, []).append(id_)
        return found

    def conflicts(self, networks: Collection[NetworkId]) -> Iterator[tuple[str, ServiceId, ServiceId]]:
        """Yield each contested host name, with the service that gets its requests and one that does not."""
        for name, (owner, *others) in self.claims(networks).items():
            yield from ((name, owner, other) for other in others if not self._may_share_label(owner, other))

    def _may_share_label(self, *ids: ServiceId) -> bool:
        """Return whether two services may come from one label, on containers that are on two networks."""
        table = self._table
        one, other = ({(b.endpoint.host, b.endpoint.name) for b in table.backends(id_)} for id_ in ids)
        return table[ids[0]].name == table[ids[1]].name and bool(one & other or not (one or other))

    def configuration(self, networks: Collection[NetworkId]) -> dict[str, Any]:
        """Return the routes of these networks' services. A contested name goes to the oldest service."""
        owned: dict[ServiceId, list[str]] = {}
        for name, (owner, *_) in self.claims(networks).items():
            owned.setdefault(owner, []).append(name)
        routers = {}
        services = {}
        for id_, names in owned.items():
            key = f"{self._table[id_].name}-{text_id(id_)[:12]}"
            # Traefik prefers the longest rule. One rule for all names would outrank a route by path.
            for number, name in enumerate(names, 1):
                routers[key if number == 1 else f"{key}-{number}"] = {
                    "entryPoints": [ENTRY_POINT],
                    "rule": f"Host(`{name}`)",
                    "middlewares": [SHARED],
                    "service": key,
                }
            services[key] = {"loadBalancer": {"servers": self._backend_urls(id_), "serversTransport": SHARED}}
        # Traefik rejects an empty table, and ignores an empty configuration. The shared parts are therefore
        # always present, or the last route could never be removed.
        shared = {
            "middlewares": {SHARED: {"retry": {"attempts": ATTEMPTS}}},
            "serversTransports": {SHARED: {"forwardingTimeouts": {"dialTimeout": DIAL_TIMEOUT}}},
        }
        return {"http": shared | ({"routers": routers, "services": services} if routers else {})}

    def _backend_urls(self, id_: ServiceId) -> list[dict[str, str]]:
        port = spec.default_health_check_port(self._table[id_]) or 0
        backends = self._table.backends(id_)
        return [{"url": f"http://{Address(text_ip(ip), port)}"} for each in backends for ip in each.ips[:1]]
