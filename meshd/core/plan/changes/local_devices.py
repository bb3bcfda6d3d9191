"""Tracks which local endpoints have lost their device, and since when."""

from collections.abc import Mapping

from meshd.core.plan import names
from meshd.core.plan.host.orphans import orphans
from meshd.core.plan.objects import KernelObjects
from meshd.core.plan.view import View
from meshd.core.state import readiness
from meshd.model import HOST_NETNS, Attachment, Endpoint, EndpointId


class LocalDevices:
    """The devices of this host's endpoints. Only an attach can recreate a missing one."""

    def __init__(self) -> None:
        self.attachments: dict[EndpointId, Attachment] = {}  # the last attachment seen for each endpoint
        # The endpoints whose device is missing, and since when (monotonic seconds).
        self.vanished: dict[EndpointId, float] = {}
        # The endpoints whose device was deleted with its parent interface, each with an explanation.
        self.orphans: dict[EndpointId, str] = {}

    def compare(
        self, view: View, wanted: KernelObjects, found: KernelObjects, devices: Mapping[int, str], now: float
    ) -> None:
        """Note the devices that are missing from a dump. ``devices`` holds all of the host's devices."""
        self.vanished = {
            id_: self.vanished.get(id_, now)
            for id_, attachment in view.attachments.items()
            if attachment.netns_cookie != HOST_NETNS
            and attachment.host_if in wanted.links
            and attachment.host_if not in found.links
        }
        self.attachments = dict(view.attachments)
        self.orphans = orphans(self.vanished, view.attachments, devices)

    def update(self, id_: EndpointId, endpoint: Endpoint | None, attachment: Attachment) -> bool:
        """Note that a local endpoint's records have changed. Return whether it has a new device.

        The change may be an attach, so the device no longer counts as missing. The exception is a record that
        itself says that the device is gone: writing it must not postpone the endpoint's release.
        """
        is_new = self.attachments.get(id_) is not attachment and attachment.netns_cookie != HOST_NETNS
        if is_new:
            self.attachments[id_] = attachment
        if is_new or endpoint is None or endpoint.link != readiness.InterfaceState.GONE:
            self.vanished.pop(id_, None)
            self.orphans.pop(id_, None)
        return is_new

    def remove(self, id_: EndpointId) -> Attachment:
        """Forget a released endpoint, and return its last attachment."""
        self.vanished.pop(id_, None)
        self.orphans.pop(id_, None)
        return self.attachments.pop(id_)

    def restored(self, device: str) -> None:
        """Note that a device, which another program had renamed, is called ``device`` again."""
        self.vanished = {
            id_: since
            for id_, since in self.vanished.items()
            if device not in (names.veth(id_), names.container_device(id_))
        }

    def missing_names(self, view: View) -> set[str]:
        """Return the names of the missing devices."""
        return {view.attachments[id_].host_if for id_ in self.vanished if id_ in view.attachments}
