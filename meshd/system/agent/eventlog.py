"""Reports cluster changes as events (`meshctl events`), log entries and alarms. It changes no records."""

import re
from collections import Counter
from collections.abc import Iterable, Set
from typing import get_args

import structlog
import trio

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.core.node import NodeEvent, SessionRenewed
from meshd.core.plan import names
from meshd.core.plan.changes import kinds
from meshd.core.plan.objects import ForeignChain
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.singles import pseudo_network_id
from meshd.core.state.store import Change
from meshd.core.swim import events as swim
from meshd.core.swim.members import State
from meshd.model import (
    ID_BYTES,
    Endpoint,
    EndpointId,
    Forgotten,
    Grant,
    HostId,
    Kind,
    Network,
    NetworkId,
    Removed,
    text_first,
    text_id,
    text_ip,
)
from meshd.system.agent import reports
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks
from meshd.system.agent.tables import Tables

log = structlog.get_logger()

# The most kernel objects that a `kernel-repaired` or `kernel-fight` event lists by name. Further objects are
# only counted.
REPAIRS_NAMED_MAX = 8
# When a host fails or returns, at most this many of its endpoints get an event. The rest are only counted.
STALE_EVENTS_MAX = 32
# Before Docker 29, an endpoint is named after an id until its container has started.
PLACEHOLDER_NAME = re.compile(r"[0-9a-f]{12}")
NAME_WAIT_S = 5.0  # how long a new endpoint's event waits for the container's name

FIGHT = AlarmKind("kernel-fight", check="other programs")
QUARANTINE = AlarmKind("quarantine", conflict=True)


class ClusterEventReporter:
    """Reports changes in the cluster, and counts kernel repairs."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._table = names.nft_table_name(cluster.settings.vxlan.port)
        self.repairs: Counter[str] = Counter()  # the number of repaired kernel objects of each kind
        self.flapping_objects = 0  # the number of kernel objects that another program keeps changing
        self._waiting: dict[EndpointId, tuple[str, dict[str, object]]] = {}  # events that wait for a name

    # --- the kernel -----------------------------------------------------------------------------------------
    def repaired(self, objects: Iterable[kinds.Named]) -> None:
        """Report the repair of kernel objects that another program had changed."""
        named = list(dict.fromkeys(objects))
        self.repairs.update(kind for kind, _ in named)
        shown = [kinds.format_object_name(each, self._table) for each in named[:REPAIRS_NAMED_MAX]]
        log.warning("kernel repaired", count=len(named), objects=shown)
        self._publish("kernel-repaired", count=len(named), objects=shown)

    def accept_rules_changed(self, chain: ForeignChain, added: bool) -> None:
        """Report that accept rules were added to, or removed from, another firewall's forward chain."""
        if added:
            log.info("added accept rules to another firewall that drops forwarded packets", chain=str(chain))
        else:
            log.info("removed accept rules that another firewall no longer needs", chain=str(chain))
        self._publish("forward-opened" if added else "forward-left", chain=str(chain))

    def report_flapping(self, objects: Set[kinds.Named]) -> None:
        """Raise or clear the alarm about kernel objects that another program keeps changing."""
        alarms = self._cluster.alarms
        self.flapping_objects = len(objects)
        if not objects:
            alarms.clear(FIGHT)
            self._publish("kernel-fight-over")
            return
        named = [kinds.format_object_name(each, self._table) for each in sorted(objects)]
        shown = named[:REPAIRS_NAMED_MAX]
        listed = text_first(named, REPAIRS_NAMED_MAX, separator="; ")
        summary = f"another program keeps changing meshd's kernel configuration: {listed}"
        hint = "stop that program or make it ignore these objects; then, to repair them at once"
        alarms.report(FIGHT(summary, hint, remedy="systemctl restart meshd"), event=False)
        log.warning("kernel fight", objects=shown, count=len(objects))
        self._publish("kernel-fight", count=len(objects), objects=shown)

    # --- records --------------------------------------------------------------------------------------------
    def changed(self, change: Change) -> None:
        """Report a forgotten host, or a network or endpoint that was created, changed or removed."""
        kind, item_id = change.key
        now = change.item
        before = change.before
        body = change.body
        was = change.former
        match kind:
            case Kind.FORGOTTEN if isinstance(body, Forgotten) and was is None:
                self._publish("host-forgotten", host=body.name, id=text_id(item_id), by=body.by)
            case Kind.NETWORK | Kind.LOCAL_NETWORK:
                if isinstance(body, Network) and was is None:
                    self._publish("network-created", network=body.name, id=text_id(item_id))
                elif isinstance(body, Network) and isinstance(was, Network) and not body.removing:
                    self.report_network_update(item_id, self._cluster.networks.get(item_id, body))
                elif body is None and isinstance(last := was or (now and now.body), Network | Removed):
                    self._publish("network-removed", network=last.name, id=text_id(item_id))
                    for space in (item_id, pseudo_network_id(item_id)):
                        self.report_double_grants(space)
            case Kind.ENDPOINT | Kind.LOCAL_ENDPOINT:
                if not _awaits_name(body):
                    self._publish_waiting_event(item_id)
                former = was.host if isinstance(was, Endpoint) else before.origin if before else None
                if isinstance(body, Endpoint) and former not in (None, bytes(ID_BYTES), body.host):
                    from_host = self._cluster.host_name(former)
                    self._publish_when_named("endpoint-moved", item_id, body, from_host=from_host)
                elif isinstance(body, Endpoint) and was is None:
                    self._publish_when_named("endpoint-added", item_id, body)
                elif body is None and isinstance(was, Endpoint):
                    self._publish_when_named("endpoint-removed", item_id, was)

    def _publish_when_named(self, kind: str, id_: EndpointId, endpoint: Endpoint, **more: object) -> None:
        """Publish an endpoint's event, but let a starting container get its name first."""

        async def publish_at_timeout() -> None:
            await trio.sleep(NAME_WAIT_S)
            if self._waiting.get(id_) == (kind, fields):
                self._publish_waiting_event(id_)

        fields = endpoint_event_fields(self._cluster, id_, endpoint) | more
        self._waiting[id_] = kind, fields
        if _awaits_name(self._cluster.endpoints.get(id_)):
            self._cluster.tasks.background(publish_at_timeout)
        else:
            self._publish_waiting_event(id_)

    def _publish_waiting_event(self, id_: EndpointId) -> None:
        """Publish an endpoint's waiting event, if it has one. The endpoint's own host also logs it."""
        if id_ not in self._waiting:
            return
        kind, fields = self._waiting.pop(id_)
        endpoint = self._cluster.endpoints.get(id_)
        if endpoint is not None and endpoint.name != fields["name"]:
            fields["container"] = endpoint.name
        self._publish(kind, **fields)
        if fields["host_id"] == text_id(self._cluster.me):
            name = fields.get("container", fields["name"])
            log.info(kind, name=name, network=fields["network"], ips=fields["ips"])

    def report_network_update(self, network_id: NetworkId, network: Network) -> None:
        """Report a network's new subnets and labels."""
        subnets = [subnet.cidr for subnet in network.subnets]
        name = network.name
        id_ = text_id(network_id)
        labels = network.labels
        retired = [subnet.cidr for subnet in network.retired]
        self._publish(
            "network-updated", network=name, id=id_, subnets=subnets, labels=labels, retired=retired
        )

    def check_grant_conflicts(self, grant: Grant) -> None:
        """Check a grant for conflicts, unless its network is removed and so needs no address space."""
        network = self._cluster.store.get(Kind.NETWORK, grant.network)
        if network is None or not network.dead:
            self.report_double_grants(grant.network)

    def report_double_grants(self, network_id: NetworkId) -> None:
        """Raise an alarm for each address range of the network that was granted to two owners.

        Each conflict is reported once, and stays in ``status`` until the network is removed.
        """
        cluster = self._cluster
        for bad in cluster.grants.quarantined(network_id):
            grants = f"{bad.grants[0].hex()} {bad.grants[1].hex()}"
            removed = (item.id for item in cluster.store.all(Kind.NETWORK) if item.dead)
            if any(network_id in (id_, pseudo_network_id(id_)) for id_ in removed):
                cluster.alarms.clear(QUARANTINE, grants)
                continue
            if cluster.alarms.is_active(QUARANTINE, grants):
                continue
            names = {pseudo_network_id(id_): network.name for id_, network in cluster.networks.items()}
            network = cluster.networks.get(network_id)
            name = network.name if network is not None else names.get(network_id, text_id(network_id))
            one, other = (cluster.host_name(holder) for holder in bad.holders)
            text = (
                f"{self._format_address_range(network_id, bad.start, bad.size)} of network {name}: "
                f"host {cluster.host_name(bad.donor)} gave it to both {one} and {other}, "
                "because of old or cloned state; these addresses are no longer allocated, "
                "but existing endpoints keep theirs"
            )
            alarm = QUARANTINE(text, f"to use them again, {shell.recreate_advice(name)}", subject=grants)
            cluster.alarms.report(alarm, event=False)
            self._publish(
                "conflict", alarm=QUARANTINE.code, network=name, hosts=[one, other], text=alarm.text
            )

    def _format_address_range(self, network_id: NetworkId, start: int, size: int) -> str:
        """Format a range of address indices as its first and last IP address."""
        network = self._cluster.networks.get(network_id)
        layout = AddressLayout.build(network_id, network) if network is not None else None
        space = layout.index_space_containing(start) if layout is not None else None
        if space is None:
            return f"{size} addresses"
        first = space.text(start)
        last = space.text(min(start + size, space.end) - 1)
        return first if first == last else f"{first} to {last}"

    # --- members --------------------------------------------------------------------------------------------
    def report_membership_change(self, event: NodeEvent) -> None:
        """Report a change in a member's state, and the effect on that member's endpoints."""
        match event:
            case swim.MemberAlive():
                # ``was`` is None for a new member.
                self._publish_member_event("member-alive", event.id, was=event.was or None)
                if event.was == State.FAILED:
                    self._publish_endpoint_events("endpoint-up", event.id)
            case swim.MemberSuspect():
                self._publish_member_event(
                    "member-suspect", event.id, accuser=self._cluster.host_name(event.accuser)
                )
            case swim.MemberFailed():
                self._publish_member_event("member-failed", event.id)
                self._publish_endpoint_events("endpoint-stale", event.id)
            case swim.MemberLeft():
                self._publish_member_event("member-left", event.id)
            case swim.MemberChanged():
                self._publish_member_event("member-changed", event.id, restarted=event.restarted)
            case swim.MemberDegraded():
                self._publish_member_event("member-degraded", event.id, degraded=event.degraded)
            case swim.MemberRestarting():
                self._publish_member_event("member-restarting", event.id, duration_s=event.duration_s)
            case swim.Paused():
                log.warning("this host was paused", seconds=round(event.duration_s, 3))
            case swim.SelfAccused() | swim.WildClaim():
                log.info("refuted", claim=type(event).__name__, incarnation=event.incarnation)

    def report_new_session(self, why: str) -> None:
        """Report that this host has started a new session."""
        log.warning("session renewed", why=why)
        self._publish("session-renewed", why=why)

    def _publish_member_event(self, kind: str, host: HostId, **fields: object) -> None:
        name = self._cluster.bare_name(host)
        log.info(kind, host=name, id=text_id(host), **fields)
        self._publish(kind, host=name, id=text_id(host), **fields)

    def _publish_endpoint_events(self, kind: str, host: HostId) -> None:
        """Publish one event for each of a host's endpoints. Those beyond STALE_EVENTS_MAX share an event."""
        endpoints = self._cluster.endpoints
        found = [*endpoints.of(host)]
        for id_ in found[:STALE_EVENTS_MAX]:
            self._publish(kind, **endpoint_event_fields(self._cluster, id_, endpoints[id_]))
        if len(found) > STALE_EVENTS_MAX:
            more = len(found) - STALE_EVENTS_MAX
            self._publish(kind, host=self._cluster.bare_name(host), host_id=text_id(host), more=more)

    def _publish(self, kind: str, **fields: object) -> None:
        self._cluster.events.publish(kind, **fields)


def _awaits_name(body: object) -> bool:
    return isinstance(body, Endpoint) and body.labels_pending and bool(PLACEHOLDER_NAME.fullmatch(body.name))


def endpoint_event_fields(cluster: Tables, id_: EndpointId, endpoint: Endpoint) -> dict[str, object]:
    """Return the fields that describe an endpoint in an event."""
    network = cluster.networks.get(endpoint.network)
    return {
        "id": text_id(id_),
        "network": network.name if network is not None else cluster.network_name(endpoint.network),
        "host": cluster.bare_name(endpoint.host),
        "host_id": text_id(endpoint.host),
        "name": endpoint.name,
        "ips": [text_ip(ip) for ip in endpoint.ips],
    }


def event_log_hooks(events: ClusterEventReporter) -> Hooks:
    """Connect an ClusterEventReporter to the changes that it reports."""

    def grant_stored(change: Change) -> None:
        if isinstance(change.body, Grant):
            events.check_grant_conflicts(change.body)

    reported = (Kind.FORGOTTEN, Kind.NETWORK, Kind.LOCAL_NETWORK, Kind.ENDPOINT, Kind.LOCAL_ENDPOINT)
    return Hooks(
        # An ``index`` hook also runs at start-up, so conflicts among stored grants are reported too.
        index={Kind.GRANT: grant_stored},
        on_record=dict.fromkeys(reported, events.changed),
        on_event={
            **dict.fromkeys(get_args(swim.SwimEvent), events.report_membership_change),
            SessionRenewed: lambda event: events.report_new_session(event.why),
            reports.KernelRepaired: lambda event: events.repaired(op.named for op in event.ops),
            reports.AuxiliaryObjectsRepaired: lambda event: events.repaired(event.objects),
            reports.ContestedObjectsChanged: lambda event: events.report_flapping(event.objects),
            reports.ForwardAcceptsChanged: lambda event: events.accept_rules_changed(*event),
        },
    )
