"""Switches NetworkPolicy enforcement on and off, follows the watcher, and admits new pods."""

import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import structlog
import trio

from meshd import shell
from meshd.core.plan import names
from meshd.core.state import capabilities
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.core.state.pods import is_primary_interface, pod_endpoint_name
from meshd.errors import Conflict, KernelError, StateError, Unavailable
from meshd.model import Attachment, Endpoint, EndpointId, HostId, NetworkId
from meshd.runtimes.kubernetes import labels, protocol
from meshd.runtimes.kubernetes.link import WatcherConnection
from meshd.runtimes.kubernetes.pods import PodPolicyState
from meshd.runtimes.kubernetes.protocol import ApiServerStatus, LocalPod, Update
from meshd.runtimes.kubernetes.saved import ConfirmationTime, Entry, PortEntry, SavedRules
from meshd.runtimes.kubernetes.tables import PodPolicyNftTables
from meshd.system.agent.cluster import Cluster
from meshd.system.storage import files

log = structlog.get_logger("meshd.kubernetes")

MARKER = "kubernetes-policy"  # enforcement is on while state_dir has this file
OFF_MARKER = (
    "kubernetes-policy-off"  # enforcement was switched off, so the watcher's socket must not resume it
)
NO_BRIDGE_NETFILTER = "the kernel module br_netfilter is not loaded"
LOAD_MODULE = shell.quote_command("modprobe", "br_netfilter")
SET_UP = "run meshctl kubernetes setup here, or meshctl kubernetes teardown on every node"
TEND_S = 5.0


class CniPodIdentity(NamedTuple):
    """A pod as kubelet names it in a CNI request."""

    namespace: str
    name: str
    uid: str


class PodEnforcer:
    """This node's enforcement of NetworkPolicy objects. It does nothing until it is switched on."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.tables = PodPolicyNftTables(self._prepare_attach)
        self.pods: PodPolicyState | None = None  # None while enforcement is off
        # The Unix time at which the rules were last known to be current.
        self.confirmed_at: float | None = None
        self.since = 0.0  # the monotonic time at which enforcement was switched on, or the daemon started
        self.refused_networks: set[NetworkId] = set()  # pods were refused there for lack of enforcement
        self.on_refusal: Callable[[], None] = lambda: None
        self.link = self._new_watcher_link()
        self._contact = ApiServerStatus(None)
        self._switching = trio.Lock()
        self._running = trio.CancelScope()
        self._networks: set[NetworkId] = set()  # the pod networks
        self._admitting = Counter[str]()
        self._coming: set[EndpointId] = set()
        self._relabel: set[str] = set()  # the keys of the pods whose endpoints may have outdated labels
        self._wake = trio.Event()

    @property
    def enforcing(self) -> bool:
        """Whether enforcement is on."""
        return self.pods is not None

    @property
    def problem(self) -> str:
        """Why the rules may be outdated, or "" if they are current."""
        listing = "the watcher has not listed the API's objects yet" if self._contact.age_s is None else ""
        return self.link.problem or self._contact.problem or listing

    def age_s(self) -> float | None:
        """Return how long ago the rules were last known to be current, or None if there are none."""
        if self.confirmed_at is None:
            return None
        return max(self._unix_time() - self.confirmed_at, 0.0) if self.problem else 0.0

    def enforcing_peers(self, network: NetworkId) -> list[HostId]:
        """List the other members whose enforcement rules out unprotected pods on a network.

        A node whose pods are all on other pod networks belongs to another Kubernetes cluster.
        """
        cluster = self._cluster
        pod_networks = {id_ for id_, each in cluster.networks.items() if is_kubernetes(each)}
        found = []
        for host in (cluster.remaining() & cluster.hosts.keys()) - {cluster.me}:
            if cluster.hosts[host].enforces_pod_policy:
                used = {id_ for id_ in pod_networks if cluster.has_containers(id_, host)}
                if network in used or not used or network not in pod_networks:
                    found.append(host)
        return found

    def check_may_skip_enforcement(self, network: NetworkId) -> None:
        """Raise Unavailable if a new pod would be open here, although another node enforces NetworkPolicy."""
        if not self.enforcing and (peers := self.enforcing_peers(network)):
            self.refused_networks.add(network)
            self.on_refusal()
            raise Unavailable(
                f"NetworkPolicy is enforced on {self._cluster.host_names(peers)}, but not on this node",
                SET_UP,
                unchanged=True,
            )

    def at_start(self) -> None:
        """Resume enforcement. Call this before the reconciler starts, or it would remove the barrier."""
        if self._enabled_marker_path.exists() or self._saved_rules.path.exists():
            self._start_enforcing()

    def resume_if_set_up(self) -> None:
        """Resume enforcement if the watcher is set up, although this host has lost its state directory."""
        if self.pods is not None or self._switching.locked() or self._why_unenforceable():
            return
        if self.link.path.exists() and not self._enabled_marker_path.with_name(OFF_MARKER).exists():
            log.info("enforcing NetworkPolicy, because the watcher is set up")
            self._start_enforcing()

    async def switch(self, *, on: bool) -> None:
        """Switch enforcement on or off, also for later boots. Raises Conflict, Unavailable or KernelError."""
        async with self._switching:
            if on and (obstacle := self._why_unenforceable()):
                what = f"NetworkPolicy cannot be enforced: {obstacle}; enforcement was not switched on"
                raise Conflict(what, "run the pods on a network created with --kubernetes")
            self._cluster.check_bridge_netfilter()
            if on and not self._cluster.bridge_netfilter:
                what = f"NetworkPolicy cannot be enforced: {NO_BRIDGE_NETFILTER}"
                raise Unavailable(what, f"run: {LOAD_MODULE}", unchanged=True)
            with trio.CancelScope(shield=True):
                await self._save_enabled_state(on=on)
                if on and self.pods is None:
                    self._start_enforcing()
                elif not on:
                    self._stop_enforcing()
                    await self._remove_copied_pod_labels()
        await self._cluster.reconciler.settled()
        if not on and self.tables.error is not None:
            raise self.tables.error

    @contextlib.asynccontextmanager
    async def admit_with_rules(self, pod: CniPodIdentity) -> AsyncIterator[LocalPod]:
        """Fetch a pod's rules, so that an attach inside the block enforces them. Raises Unavailable."""
        key = pod_endpoint_name(pod.name, pod.namespace)
        self._admitting[key] += 1
        try:
            problem = await self.link.ask(key, *pod)
            entry = self.pods.rules.pod(key, pod.uid) if self.pods and self.pods.rules else None
            if problem or entry is None:
                raise Unavailable(
                    f"the NetworkPolicy rules of pod {pod.namespace}/{pod.name} are not known: "
                    f"{problem or 'the watcher has sent none'}; the pod was not attached",
                    "kubelet tries again; see meshctl status on this node",
                )
            if entry.policies and not self._cluster.bridge_netfilter:
                what = f"pod {pod.namespace}/{pod.name} cannot be isolated: {NO_BRIDGE_NETFILTER}"
                raise Unavailable(what, f"run: {LOAD_MODULE}")
            yield entry
        finally:
            self._admitting -= Counter([key])
            self.link.update_tracked_pods()
            self._schedule_label_sync({key})

    def endpoint_changed(self, id_: EndpointId) -> None:
        """Follow a change of an endpoint's record or attachment."""
        cluster = self._cluster
        if self.pods is None or (id_ in self._coming and id_ not in cluster.endpoints):
            return
        endpoint = cluster.endpoints.get(id_)
        port = ""
        if endpoint is not None and endpoint.network not in self._networks:
            endpoint = None
        if endpoint is not None and endpoint.host == cluster.me:
            port = cluster.attachments[id_].host_if if id_ in cluster.attachments else names.veth(id_)
        self.pods.put_endpoint(id_, endpoint, port)

    def host_changed(self, id_: HostId) -> None:
        """Follow a change of a node's addresses or version.

        A node that is too old does not mark its NodePorts' clients, so admitting it would admit them too.
        """
        if self.pods is not None:
            facts = self._cluster.hosts.get(id_)
            member = self._cluster.members.get(id_)
            marks = member is not None and not capabilities.is_unsafe_peer(member)
            self.pods.set_node_addresses(id_, (facts.vtep, *facts.nic_addresses) if facts and marks else ())

    def network_changed(self, id_: NetworkId) -> None:
        """Follow a change of a network's record, which may arrive after those of its endpoints."""
        network = self._cluster.networks.get(id_)
        if self.pods is not None and network and is_kubernetes(network) and id_ not in self._networks:
            self._networks.add(id_)
            for endpoint in self._cluster.endpoints.on(id_):
                self.endpoint_changed(endpoint)

    def _why_unenforceable(self) -> str:
        """Return why this node's pods are beyond the reach of the rules, or ""."""
        cluster = self._cluster
        if not any(is_kubernetes(each) and not each.removing for each in cluster.networks.values()):
            return "there is no pod network"
        for endpoint in (cluster.endpoints[id_] for id_ in cluster.endpoints.of(cluster.me)):
            network = cluster.networks.get(endpoint.network)
            if network and is_primary_interface(endpoint) and not is_kubernetes(network):
                return f"{endpoint.name} runs on the ordinary network {network.name}"
        return ""

    async def _remove_copied_pod_labels(self) -> None:
        """Remove the labels that endpoints have copied from their pods, as nothing updates them any more."""
        cluster = self._cluster
        for id_ in [id_ for id_, each in cluster.attachments.items() if each.pod_labels]:
            if endpoint := cluster.endpoints.get(id_):
                await labels.sync_endpoint_labels(cluster, id_, LocalPod(endpoint.pod_uid))

    @cached_property
    def _saved_rules(self) -> SavedRules:
        return SavedRules(Path(self._cluster.settings.host.run_dir), self._entries_to_save)

    @property
    def _enabled_marker_path(self) -> Path:
        return Path(self._cluster.settings.host.state_dir, MARKER)

    def _new_watcher_link(self) -> WatcherConnection:
        return WatcherConnection(
            Path(self._cluster.settings.host.run_dir, protocol.SOCKET), self._pods_to_track, self._receive
        )

    @contextlib.contextmanager
    def _prepare_attach(self, id_: EndpointId, endpoint: Endpoint, attachment: Attachment) -> Iterator[None]:
        if self.pods is not None and endpoint.network in self._networks:
            self.pods.put_endpoint(id_, endpoint, attachment.host_if)
        self._coming.add(id_)
        try:
            yield
        finally:
            self._coming.remove(id_)
            self.endpoint_changed(id_)

    async def _save_enabled_state(self, *, on: bool) -> None:
        def write() -> None:
            off = self._enabled_marker_path.with_name(OFF_MARKER)
            new, old = (self._enabled_marker_path, off) if on else (off, self._enabled_marker_path)
            files.write(new, "")
            with files.as_state_errors(old):
                old.unlink(missing_ok=True)
                files.sync_dir(old.parent)

        try:
            await trio.to_thread.run_sync(write)
        except StateError as error:
            raise Unavailable(error.what, error.hint, unchanged=True) from None

    def _start_enforcing(self) -> None:
        entries = self._saved_rules.read()
        self.since = self._cluster.clock.now()
        self.pods = pods = PodPolicyState(self.tables)
        for entry in entries:
            if isinstance(entry, Update):
                pods.apply(entry)
            elif isinstance(entry, PortEntry):
                pods.set_pod_on_bridge_port(entry.port, entry.interface)
            else:
                self.confirmed_at = entry.at
        for host in self._cluster.hosts:
            self.host_changed(host)
        for network in self._cluster.networks:
            self.network_changed(network)
        self.tables.pending = pods.rules is None
        pods.on_interface = self._interface_changed
        self._saved_rules.compact_log()
        self._schedule_label_sync(pods.local())
        self._running, self.link = trio.CancelScope(), self._new_watcher_link()
        self._cluster.tasks.spawn(self._run, pods, self._running)

    def _stop_enforcing(self) -> None:
        self._running.cancel()
        (self.pods or PodPolicyState(self.tables)).clear()
        self.pods, self.confirmed_at, self._contact, self._networks = None, None, ApiServerStatus(None), set()
        self.tables.pending = False
        self._saved_rules.delete()

    async def _run(self, pods: PodPolicyState, scope: trio.CancelScope) -> None:
        with scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.link.run)
                while True:
                    self._wake = trio.Event()
                    try:
                        await self._maintain_labels_and_ports(pods)
                    except (KernelError, Unavailable) as error:
                        log.warning("cannot update the pods' records", error=error.what, seldom=True)
                    with trio.move_on_after(TEND_S):
                        await self._wake.wait()

    async def _maintain_labels_and_ports(self, pods: PodPolicyState) -> None:
        """Copy changed labels to the endpoints, and forget the bridge ports that have been deleted."""
        cluster = self._cluster
        if ports := pods.unrecorded_bridge_ports():
            existing = await cluster.reconciler.in_kernel_thread(cluster.kernel.links_exist, ports)
            for port in (ports - existing) & pods.unrecorded_bridge_ports():
                pods.set_pod_on_bridge_port(port, None)
        while self._relabel:
            key = self._relabel.pop()
            try:
                for id_ in pods.local_endpoints(key):
                    if pods.rules and (pod := pods.rules.pods.get(key)):
                        await labels.sync_endpoint_labels(cluster, id_, pod)
            except Unavailable:
                self._relabel.add(key)
                raise
        if not self._enabled_marker_path.exists():  # the state directory was lost while the pods kept running
            async with self._switching:
                await self._save_enabled_state(on=True)

    def _schedule_label_sync(self, keys: set[str]) -> None:
        if keys:
            self._relabel |= keys
            self._wake.set()

    def _pods_to_track(self) -> set[str]:
        return {*self._admitting, *(self.pods.local() if self.pods else ())}

    def _interface_changed(self, port: str) -> None:
        interface = self.pods.interfaces.get(port) if self.pods else None
        self._saved_rules.append(PortEntry(port, interface))
        if interface is not None and interface.ips:
            self.link.require(interface.pod)
            self._schedule_label_sync({interface.pod})
        else:
            self.link.update_tracked_pods()

    def _receive(self, message: Update | ApiServerStatus) -> None:
        if self.pods is None:
            return
        if isinstance(message, Update):
            self._schedule_label_sync(self.pods.apply(message))
            self.tables.pending = False
            self._saved_rules.append(message)
            if not message.full:
                return
            message = ApiServerStatus(0.0)
        self._contact = message
        if message.age_s is not None and self.pods.rules is not None:
            self.confirmed_at = self._unix_time() - message.age_s
            self._saved_rules.append(ConfirmationTime(self.confirmed_at))

    def _entries_to_save(self) -> Iterator[Entry]:
        if self.pods is not None:
            yield from (PortEntry(*each) for each in self.pods.interfaces.items())
            if self.pods.rules is not None:
                yield self.pods.rules.snapshot()
        if self.confirmed_at is not None:
            yield ConfirmationTime(self.confirmed_at)

    def _unix_time(self) -> float:
        return self._cluster.clock.wall_ms() / 1000
