"""Works out which policies select this node's pods, and which pods their rules refer to. No I/O.

A change only marks entries as stale. ``update`` then recomputes those, so its cost depends on what the change
affects and not on the size of the cluster.
"""

from collections import Counter
from typing import TypeVar

from meshd.core.state.pods import pod_endpoint_name
from meshd.runtimes.kubernetes.protocol import LocalPod, PeerPod, Policy, Update
from meshd.runtimes.kubewatch import objects
from meshd.runtimes.kubewatch.inventory import PodInventory, PodPolicyFields
from meshd.runtimes.kubewatch.policies import TranslatedPolicy, translate
from meshd.runtimes.kubewatch.selectors import NAMESPACE_NAME, PodSelector, SelectorIndex

T = TypeVar("T")


class PolicyEvaluator:
    """Takes the API's objects and the daemon's tracked pods, and produces the daemon's updates."""

    def __init__(self) -> None:
        self._inventory = PodInventory()
        self._policies: dict[str, TranslatedPolicy] = {}
        self._by_subject: SelectorIndex[str] = SelectorIndex()  # all policies
        self._tracked: set[str] = set()

        # What the daemon has been told. A policy is active while it selects a tracked pod.
        self._told_anything = False
        self._local: dict[str, LocalPod] = {}
        self._active: dict[str, TranslatedPolicy] = {}
        self._peers: dict[str, PeerPod] = {}

        self._policy_uses: Counter[str] = Counter()  # by tracked pods
        self._group_uses: Counter[str] = Counter()  # by active policies
        self._port_names: Counter[str] = Counter()  # by active policies
        self._groups: SelectorIndex[str] = SelectorIndex()  # the groups in use

        self._stale_local: set[str] = set()
        self._stale_policies: set[str] = set()
        self._stale_peers: set[str] = set()

    def put_namespace(self, key: tuple[str, str], namespace: objects.Namespace | None) -> None:
        """Take a new, changed or (as None) deleted namespace. Like all API keys, ``key`` ends in the name."""
        _, name = key
        if self._inventory.put_namespace(name, namespace.metadata.labels if namespace else None):
            self._stale_peers |= self._inventory.pod_keys_in_namespace(name)

    def put_pod(self, key: tuple[str, str], pod: objects.Pod | None) -> None:
        """Take a pod. One with hostNetwork is ignored, because its traffic is its node's."""
        namespace, name = key
        pod_key = pod_endpoint_name(name, namespace)
        if self._inventory.put_pod(
            pod_key, PodPolicyFields.of(pod) if pod and not pod.spec.host_network else None
        ):
            self._stale_peers.add(pod_key)
            if pod_key in self._tracked:
                self._stale_local.add(pod_key)

    def put_policy(self, key: tuple[str, str], policy: objects.NetworkPolicy | None) -> None:
        """Take a NetworkPolicy."""
        name = "/".join(key)
        old = self._policies.get(name)
        new = translate(policy) if policy else None
        if old == new:
            return
        if old is not None:
            del self._policies[name]
            self._by_subject.remove(name, old.subjects)
        if new is not None:
            self._policies[name] = new
            self._by_subject.add(name, new.subjects)
        self._stale_policies.add(name)
        self._stale_local |= self._tracked & self._inventory.pod_keys_in_namespace(key[0])

    def track(self, key: str) -> None:
        """Report the rules of this pod from now on."""
        self._tracked.add(key)
        self._stale_local.add(key)

    def untrack_pod(self, key: str) -> None:
        """Stop reporting the rules of this pod."""
        self._tracked.discard(key)
        self._stale_local.add(key)

    def knows(self, key: str, uid: str) -> bool:
        """Return whether this very pod and its namespace have been seen."""
        pod = self._inventory.pods.get(key)
        return pod is not None and pod.uid == uid and pod.namespace in self._inventory.namespaces

    def update(self) -> Update | None:
        """Return what has changed since the last call, if anything. The first call returns everything."""
        full = not self._told_anything
        self._told_anything = True
        pods = self._update_local_pods()
        policies, toggled_groups = self._update_policies()
        peers = self._update_peer_pods(toggled_groups)
        return Update(full, policies, pods, peers) if full or policies or pods or peers else None

    def _update_local_pods(self) -> dict[str, LocalPod | None]:
        changes: dict[str, LocalPod | None] = {}
        for key in _pop_all(self._stale_local):
            old = self._local.get(key)
            new = None
            if key in self._tracked and (pod := self._inventory.pods.get(key)):
                selecting = self._by_subject.matching({NAMESPACE_NAME: pod.namespace}, pod.labels)
                new = LocalPod(pod.uid, pod.labels, tuple(sorted(selecting)), pod.ports)
            if _set_or_remove_entry(self._local, key, new):
                changes[key] = new
                before, after = (set(each.policies if each else ()) for each in (old, new))
                self._stale_policies |= _update_use_counts(self._policy_uses, before, after)
        return changes

    def _update_policies(self) -> tuple[dict[str, Policy | None], dict[str, PodSelector]]:
        """Return the changed policies, and the groups that have come into use or gone out of it."""
        changes: dict[str, Policy | None] = {}
        toggled: dict[str, PodSelector] = {}
        toggled_ports: set[str] = set()
        for name in _pop_all(self._stale_policies):
            old = self._active.get(name)
            new = self._policies[name] if name in self._policy_uses else None
            if not _set_or_remove_entry(self._active, name, new):
                continue
            changes[name] = new.rules if new else None
            before, after = (each.groups if each else {} for each in (old, new))
            for group in _update_use_counts(self._group_uses, set(before), set(after)):
                selector = after.get(group) or before[group]
                (self._groups.add if group in after else self._groups.remove)(group, selector)
                if toggled.pop(group, None) is None:  # a group that only moves between policies is unchanged
                    toggled[group] = selector
            ports_before, ports_after = (set(each.port_names if each else ()) for each in (old, new))
            toggled_ports ^= _update_use_counts(self._port_names, ports_before, ports_after)
        if toggled_ports:
            pods = self._inventory.pods.items()
            self._stale_peers |= {key for key, pod in pods if any(p.name in toggled_ports for p in pod.ports)}
        return changes, toggled

    def _update_peer_pods(self, toggled: dict[str, PodSelector]) -> dict[str, PeerPod | None]:
        # A pod that has not changed itself keeps its other groups, so they need no evaluation.
        groups: dict[str, list[str]] = {}
        for group, selector in toggled.items():
            for key in self._inventory.select(selector):
                if key in self._stale_peers or self._inventory.pods[key].finished:
                    continue
                if key not in groups:
                    groups[key] = list(self._peers[key].groups if key in self._peers else ())
                (groups[key].append if group in self._group_uses else groups[key].remove)(group)
        for key in _pop_all(self._stale_peers):
            groups[key] = self._groups_selecting_pod(self._inventory.pods.get(key))
        changes: dict[str, PeerPod | None] = {}
        for key, its_groups in groups.items():
            new = self._to_peer_pod(self._inventory.pods.get(key), its_groups)
            if _set_or_remove_entry(self._peers, key, new):
                changes[key] = new
        return changes

    def _groups_selecting_pod(self, pod: PodPolicyFields | None) -> list[str]:
        # Without its namespace's labels a pod is in no group, or it would match every NotIn.
        if pod is None or (namespace := self._inventory.namespaces.get(pod.namespace)) is None:
            return []
        return list(self._groups.matching(namespace, pod.labels))

    def _to_peer_pod(self, pod: PodPolicyFields | None, groups: list[str]) -> PeerPod | None:
        if pod is None or pod.finished:
            return None
        if groups or any(port.name in self._port_names for port in pod.ports):
            return PeerPod(pod.uid, tuple(sorted(groups)), pod.ports)
        return None


def _pop_all(stale: set[str]) -> list[str]:
    found = list(stale)
    stale.clear()
    return found


def _set_or_remove_entry(table: dict[str, T], key: str, new: T | None) -> bool:
    """Store or remove an entry, and return whether it differs from the former one."""
    if table.get(key) == new:
        return False
    if new is None:
        del table[key]
    else:
        table[key] = new
    return True


def _update_use_counts(uses: Counter[str], before: set[str], after: set[str]) -> set[str]:
    """Count one user's change from ``before`` to ``after``. Return the names that gained or lost all use."""
    toggled = {name for name in after - before if name not in uses}
    uses.update(after - before)
    for name in before - after:
        uses[name] -= 1
        if not uses[name]:
            del uses[name]
            toggled.add(name)
    return toggled
