"""Extracts what network policy needs to know about a service: its backends, ports and addresses. No I/O."""

from meshd.policy.rules import Served
from meshd.policy.selectors import Form, Selector
from meshd.services import spec


def served(name: str, settings: spec.Settings, ips: tuple[bytes, ...] = ()) -> Served:
    """Return the backend selector, port mapping and addresses of a service, for network policy."""
    labels = ",".join(sorted(settings.selector))
    targets = {(each.protocol, each.port): each.target for each in spec.port_maps(settings.ports)}
    return Served(Selector(Form.LABELS, labels) if labels else Selector(Form.NAME, name), targets, ips)
