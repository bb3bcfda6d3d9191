"""Converts a service to the form in which policy needs it. No I/O."""

from meshd.policy.rules import Served
from meshd.policy.selectors import Form, Selector
from meshd.services import spec


def served(name: str, settings: spec.Settings, ips: tuple[bytes, ...] = ()) -> Served:
    """Describe the service with this name and these settings."""
    labels = ",".join(sorted(settings.selector))
    targets = {(each.protocol, each.port): each.target for each in spec.port_maps(settings.ports)}
    return Served(Selector(Form.LABELS, labels) if labels else Selector(Form.NAME, name), targets, ips)
