"""Derives an endpoint's name and aliases from each runtime's description of a container."""

import hashlib
import re
from collections.abc import Mapping

from meshd.core.state import pods

NAME_MAX_CHARS = 63
RANDOM_ID = re.compile(r"[0-9a-f]{12}$")  # the end of a generated container id


def derive_name_and_aliases(args: Mapping[str, str], container: str) -> tuple[str | None, tuple[str, ...]]:
    """Return the endpoint's name (None lets meshd choose one) and aliases. `args` is CNI_ARGS."""
    pod = args.get("K8S_POD_NAME", "")
    namespace = args.get("K8S_POD_NAMESPACE", "")
    # Recognise Kubernetes by the pod's UID, because podman 4 also sends a pod name and a namespace.
    if pod and namespace and args.get("K8S_POD_UID"):
        return pods.pod_endpoint_name(_sanitise(pod), _sanitise(namespace)), ()
    found = [to_valid_name(name) for name in (pod, *_nomad_names(args)) if name]
    if not found and len(container) <= NAME_MAX_CHARS and not RANDOM_ID.search(container):
        # `ctr run` passes the name that the user chose as the container id, after "default-".
        found = [to_valid_name(name) for name in (container.removeprefix("default-"),) if name]
    return (found[0], tuple(found[1:])) if found else (None, ())


def is_valid_endpoint_name(text: str) -> bool:
    """Return whether an endpoint can have this name or alias."""
    return 0 < len(text) <= NAME_MAX_CHARS and _sanitise(text) == text


def _nomad_names(args: Mapping[str, str]) -> list[str]:
    """Return the names GROUP.JOB and JOB. Outside Nomad's default namespace, each ends in .NAMESPACE.

    A group's bare name is left out because unrelated jobs often have groups of the same name.
    """
    job = args.get("NOMAD_JOB_ID")
    group = args.get("NOMAD_GROUP_NAME")
    if not job:
        return []
    namespace = args.get("NOMAD_NAMESPACE") or "default"
    name = job if namespace == "default" else f"{job}.{namespace}"
    if not group:
        return [name]
    return [name, f"{group}.{name}"] if group == job else [f"{group}.{name}", name]


def _sanitise(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9_.-]", "-", text).lstrip("_.-")


def to_valid_name(text: str) -> str:
    """Return `text` if it is a valid name. Otherwise clean it, shorten it and append its hash."""
    if is_valid_endpoint_name(text):
        return text
    digest = hashlib.blake2b(text.encode(), digest_size=4).hexdigest()
    start = _sanitise(text)[: NAME_MAX_CHARS - len(digest) - 1]
    return f"{start}-{digest}" if start else digest
