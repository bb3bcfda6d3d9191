"""The cluster's pods and namespaces, indexed by label."""

import sys
from collections.abc import Iterable, Iterator
from typing import NamedTuple, cast, get_args

from meshd.core.state.indexed import discard_nested
from meshd.runtimes.kubernetes.protocol import NamedPort, Protocol
from meshd.runtimes.kubewatch import objects
from meshd.runtimes.kubewatch.selectors import (
    NAMESPACE_NAME,
    Labels,
    PodSelector,
    Term,
    index_labels,
    labels_match,
)

PROTOCOLS = get_args(Protocol)


class PodPolicyFields(NamedTuple):
    """What policy depends on in a pod. Most changes to a pod, such as its readiness, leave this equal."""

    uid: str
    namespace: str
    labels: dict[str, str]
    ports: tuple[NamedPort, ...]
    finished: bool

    @classmethod
    def of(cls, pod: objects.Pod) -> "PodPolicyFields":
        """Summarise an API object."""
        metadata = pod.metadata
        spec = pod.spec
        sidecars = (each for each in spec.init_containers if each.restart_policy == "Always")
        ports = (
            NamedPort(port.name, cast("Protocol", port.protocol), port.container_port)
            for container in (*spec.containers, *sidecars)
            for port in container.ports
            if port.name and port.protocol in PROTOCOLS and 0 < port.container_port < 2**16
        )
        return cls(
            metadata.annotations.mirror or metadata.uid,
            sys.intern(metadata.namespace),
            metadata.labels,
            tuple(ports),
            pod.status.phase in ("Succeeded", "Failed"),
        )


class PodInventory:
    """Pods by their key (protocol.py), and the labels of each namespace."""

    def __init__(self) -> None:
        self.pods: dict[str, PodPolicyFields] = {}
        self.namespaces: dict[str, Labels] = {}
        self._in_namespace: dict[str, set[str]] = {}
        self._with_label: dict[Term, set[str]] = {}

    def put_namespace(self, name: str, labels: Labels | None) -> bool:
        """Store or remove a namespace, and return whether that changed anything."""
        old = self.namespaces.pop(name, None)
        if labels is not None:
            self.namespaces[name] = {**labels, NAMESPACE_NAME: name}
        return self.namespaces.get(name) != old

    def put_pod(self, key: str, pod: PodPolicyFields | None) -> bool:
        """Store or remove a pod, and return whether that changed anything."""
        old = self.pods.get(key)
        if old == pod:
            return False
        if old is not None:
            del self.pods[key]
            discard_nested(self._in_namespace, old.namespace, key)
            for term in old.labels.items():
                discard_nested(self._with_label, term, key)
        if pod is not None:
            self.pods[key] = pod
            self._in_namespace.setdefault(pod.namespace, set()).add(key)
            for term in pod.labels.items():
                self._with_label.setdefault(term, set()).add(key)
        return True

    def pod_keys_in_namespace(self, namespace: str) -> set[str]:
        """Return the keys of a namespace's pods. The caller must not change the set."""
        return self._in_namespace.get(namespace, set())

    def select(self, selector: PodSelector) -> Iterator[str]:
        """Yield the keys of the pods that a selector matches, except in namespaces that are not known yet."""
        terms = index_labels(selector.namespace)
        named = terms and terms[0][0] == NAMESPACE_NAME
        names: Iterable[str] = [name for _, name in terms] if named else self.namespaces
        namespaces = {
            name
            for name in names
            if name in self.namespaces and labels_match(selector.namespace, self.namespaces[name])
        }
        candidates = [self.pod_keys_in_namespace(name) for name in namespaces]
        if labelled := [self._with_label.get(term, set()) for term in index_labels(selector.pod)]:
            candidates = min(candidates, labelled, key=lambda sets: sum(map(len, sets)))
        for keys in candidates:
            for key in keys:
                pod = self.pods[key]
                if pod.namespace in namespaces and labels_match(selector.pod, pod.labels):
                    yield key
