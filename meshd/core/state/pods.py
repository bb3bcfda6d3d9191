"""Names the endpoints of Kubernetes pods, so that pods in different namespaces cannot collide.

A pod's endpoint is called POD.NAMESPACE.pod. The namespace is recorded nowhere else, so hosts whose version
knows no namespaces answer DNS queries for the full name, and never for POD alone. The suffix is not a real
top-level domain, so a pod `wiki.example` in the namespace `org` cannot take over a public name.
"""

import hashlib

from meshd.model import Endpoint

SUFFIX = ".pod"
PRIMARY_IFNAME = "eth0"  # every pod's first interface; Multus gives further interfaces other names
NAME_MAX_CHARS = 63  # the longest endpoint name; Kubernetes allows 253 for a pod and 63 for a namespace
NAMESPACE_MAX_CHARS = 40  # leaves at least 18 characters of the endpoint name for the pod's name

CLUSTER_DNS_NAMESPACE = "kube-system"
"""Pods in this namespace cannot look up a pod by its short name, because the cluster's DNS server runs here
and forwards the queries of all namespaces.
"""


def pod_endpoint_name(pod: str, namespace: str) -> str:
    """Return the name of a pod's endpoint. An overlong pod or namespace name is shortened with a hash."""
    tail = f".{_shorten_with_hash(namespace, NAMESPACE_MAX_CHARS)}{SUFFIX}"
    return _shorten_with_hash(pod, NAME_MAX_CHARS - len(tail)) + tail


def namespace_of(name: str) -> str:
    """Return the namespace in an endpoint's name, or "" if it is not the name of a pod."""
    return _split_pod_name(name)[1]


def is_pod(endpoint: Endpoint) -> bool:
    """Return whether an endpoint is one of a pod's interfaces."""
    return bool(namespace_of(endpoint.name))


def is_primary_interface(endpoint: Endpoint) -> bool:
    """Return whether an endpoint is a pod's primary interface, whose address Kubernetes reports."""
    return endpoint.ifname == PRIMARY_IFNAME and is_pod(endpoint)


def candidate_endpoint_names(name: str, namespace: str) -> tuple[str, ...]:
    """Return the endpoint names that a queried name can mean, best first.

    `name` is in lower case. `namespace` is that of the pod that asks, or "" for any other client. A name with
    a dot is never taken for a bare pod name, because it may be a name in the site's own DNS.
    """
    pod, its_namespace = _split_pod_name(name)
    if its_namespace:
        return (pod_endpoint_name(pod, its_namespace),)
    if namespace and namespace != CLUSTER_DNS_NAMESPACE and "." not in name:
        return pod_endpoint_name(name, namespace), name
    return (name,)


def _split_pod_name(name: str) -> tuple[str, str]:
    pod, _, namespace = name.removesuffix(SUFFIX).rpartition(".")
    return (pod, namespace) if pod and name.endswith(SUFFIX) else ("", "")


def _shorten_with_hash(text: str, limit: int) -> str:
    if len(text) <= limit:
        return text
    digest = hashlib.blake2b(text.encode(), digest_size=4).hexdigest()
    return f"{text[: limit - len(digest) - 1]}-{digest}"
