"""Collects an endpoint's labels from a CNI request."""

from collections.abc import Mapping

from meshd.core.state.labels import CONTAINER_PREFIX, extract_prefixed_options, split_valid_and_errors
from meshd.runtimes.cni import mesos
from meshd.system.http.body import convert_to_type

# CNI_ARGS keys with this prefix set labels. Nomad takes them from a job's `cni { args }`.
ARG_PREFIX = "MESHD_LABEL_"

POD_NAMESPACE = "io.kubernetes.pod.namespace"
NOMAD = {"nomad.job": "NOMAD_JOB_ID", "nomad.group": "NOMAD_GROUP_NAME", "nomad.namespace": "NOMAD_NAMESPACE"}
"""Maps each Nomad label to the CNI_ARGS key that holds its value."""


def labels_of(
    args: Mapping[str, str], conventional: object, task: mesos.NetworkInfo
) -> tuple[dict[str, str], list[str]]:
    """Return the endpoint's labels, and a warning for each invalid label that was dropped.

    ``args`` is CNI_ARGS. ``conventional`` is args.cni.labels, which other plugins may read too. Raises
    BadRequest if args.cni.labels is malformed.
    """
    listed = convert_to_type(conventional or (), tuple[mesos.Label, ...], "args.cni.labels")
    chosen = {
        **extract_prefixed_options(args, ARG_PREFIX),
        **extract_prefixed_options({each.key: each.value for each in task.labels.labels}, CONTAINER_PREFIX),
        **{each.key: each.value for each in listed},
    }
    # The labels for the Kubernetes namespace and the Nomad job must come from the runtime. So drop them if
    # the workload set them itself.
    found = {key: value for key, value in chosen.items() if key != POD_NAMESPACE and key not in NOMAD}
    found |= {key: args[name] for key, name in NOMAD.items() if args.get(name)}
    # Recognise Kubernetes by the pod's UID, because podman 4 also sends K8S_POD_NAMESPACE.
    if args.get("K8S_POD_UID") and args.get("K8S_POD_NAMESPACE"):
        found[POD_NAMESPACE] = args["K8S_POD_NAMESPACE"]
    valid, problems = split_valid_and_errors(found)
    return valid, [f"{problem}; the label is ignored" for problem in problems]
