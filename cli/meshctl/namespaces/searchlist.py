"""Tells the daemon whether a podman container got the search list that the netavark plugin asked for.

podman writes resolv.conf only after the plugin has returned, and does not tell the plugin about options that
replace the list, such as --dns-search. So a child of the plugin reads the file when the container is created.
Until it reports, the daemon answers cluster names in the host's search domains too, which is the safe side.
"""

import os
import time
from collections.abc import Mapping
from contextlib import suppress

from meshctl.client import Client
from meshctl.namespaces import lookup

WAIT_S = 30.0
POLL_S = 0.005  # short, so that the report usually precedes the container's first lookup


def confirm_in_background(client: Client, netns: str, endpoint: Mapping[str, str]) -> None:
    """Start a process that reports the search list of the container in the network namespace ``netns``."""
    with suppress(OSError):
        if os.fork():
            return
        try:
            os.setsid()
            os.closerange(0, os.sysconf("SC_OPEN_MAX"))  # netavark waits until the plugin's output is closed
            if (etc := wait_for_container_etc(netns)) and lookup.searches_cluster_first(etc):
                client.post("cluster-search", body=endpoint)
        finally:
            os._exit(0)


def wait_for_container_etc(netns: str) -> str:
    """Return the path of the container's /etc once it has a resolv.conf, or "" after WAIT_S.

    Raises OSError if the namespace is removed.
    """
    deadline = time.monotonic() + WAIT_S
    namespace = os.stat(netns)
    others = {pid for pid in os.listdir("/proc") if not _is_in_namespace(pid, namespace)}
    while time.monotonic() < deadline and os.path.samestat(os.stat(netns), namespace):
        for pid in {*os.listdir("/proc")} - others:
            with suppress(OSError):
                # The runtime's process sees the host's file until it has changed its root.
                root = f"/proc/{pid}/root"
                is_inside = _is_in_namespace(pid, namespace) and not os.path.samefile(root, "/")
                if is_inside and os.path.getsize(f"{root}/etc/resolv.conf"):
                    return f"{root}/etc"
        time.sleep(POLL_S)
    return ""


def _is_in_namespace(pid: str, namespace: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.stat(f"/proc/{pid}/ns/net"), namespace)
    except OSError:
        return False
