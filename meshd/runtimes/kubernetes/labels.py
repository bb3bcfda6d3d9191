"""Copies a pod's labels to its endpoint, where meshd's own selectors and services find them."""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from meshd.core.state import labels
from meshd.core.state.labels import Labels
from meshd.features.endpoints.records import local_endpoint_record, next_record_version
from meshd.model import Attachment, Endpoint, EndpointId, Kind
from meshd.runtimes.kubernetes.protocol import LocalPod
from meshd.system.agent.cluster import Cluster


class CombinedLabels(NamedTuple):
    """An endpoint's labels, including those of its pod."""

    labels: Labels
    copied: tuple[str, ...]  # the keys of the pod's labels among them
    omitted: tuple[str, ...]  # the keys of the pod's labels that exceed the limits of an endpoint


def merge_pod_labels(given: Labels, of_pod: Mapping[str, str]) -> CombinedLabels:
    """Add a pod's labels to those that the CNI request has ``given``, which take precedence.

    If not all fit, the shortest are kept, because controllers generate the long ones.
    """
    found = [*given]
    own = labels.to_mapping(given)
    new = {key: value for key, value in of_pod.items() if key not in own}
    copied = []
    room = labels.TOTAL_MAX_CHARS - sum(map(len, given))
    for key, value in sorted(
        labels.split_valid_and_errors(new)[0].items(), key=lambda each: (len("".join(each)), each)
    ):
        room -= len(label := f"{key}={value}")
        if room >= 0 and len(found) < labels.LABELS_MAX:
            found.append(label)
            copied.append(key)
    return CombinedLabels(tuple(sorted(found)), tuple(sorted(copied)), tuple(sorted(new.keys() - copied)))


def replace_pod_labels(endpoint: Endpoint, attachment: Attachment, pod: LocalPod) -> CombinedLabels:
    """Replace the labels that an endpoint has copied from its pod."""
    given = tuple(each for each in endpoint.labels if each.partition("=")[0] not in attachment.pod_labels)
    return merge_pod_labels(given, pod.labels)


async def sync_endpoint_labels(cluster: Cluster, id_: EndpointId, pod: LocalPod) -> None:
    """Update a local endpoint's records, if it belongs to ``pod``. Raises Unavailable on a disk error."""
    async with cluster.locks.endpoint_lock(id_):
        first = local_endpoint_record(cluster, id_)
        second = cluster.store.get(Kind.ATTACHMENT, id_)
        if not (
            first and isinstance(first.body, Endpoint) and second and isinstance(second.body, Attachment)
        ):
            return
        if first.body.pod_uid not in ("", pod.uid):
            return
        combined = replace_pod_labels(first.body, second.body, pod)
        bodies = (
            (first, msgspec.structs.replace(first.body, labels=combined.labels, pod_uid=pod.uid)),
            (second, msgspec.structs.replace(second.body, pod_labels=combined.copied)),
        )
        if changed := [
            next_record_version(cluster, item, body) for item, body in bodies if body != item.body
        ]:
            await cluster.writer.commit(changed)
