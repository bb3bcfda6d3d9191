"""Finds endpoints whose device was deleted together with its parent interface.

The kernel deletes a macvlan or ipvlan device when its parent disappears, and only a process that can enter
the container can create a new one. The endpoint's record is kept, because its container is still running.
"""

from collections.abc import Iterable, Mapping

from meshd.model import Attachment, EndpointId


def orphans(
    missing: Iterable[EndpointId], attachments: Mapping[EndpointId, Attachment], devices: Mapping[int, str]
) -> dict[EndpointId, str]:
    """Return the endpoints in ``missing`` whose parent is gone, each with an explanation.

    ``missing`` holds local endpoints without a device. ``devices`` maps this host's ifindexes to names; an
    ifindex is never reused.
    """
    found = {}
    for id_ in missing:
        attachment = attachments.get(id_)
        if attachment is None or not attachment.parent_index or attachment.parent_index in devices:
            continue
        again = " and has reappeared" if attachment.parent in devices.values() else ""
        found[id_] = (
            f"its parent {attachment.parent} disappeared{again}; the container's interface was deleted with "
            "it: attach the container again with the same options"
        )
    return found
