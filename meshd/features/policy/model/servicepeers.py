"""Extracts what network policy needs to know about a service: its backends, ports and addresses. No I/O."""

from meshd.core.state import compose
from meshd.features.policy.model.rules import PolicyService
from meshd.features.policy.model.selectors import Selector, SelectorKind
from meshd.features.services.model import spec
from meshd.model import Service


def policy_service(name: str, settings: spec.Settings, ips: tuple[bytes, ...] = ()) -> PolicyService:
    """Return the backend selector, port mapping and addresses of a service, for network policy."""
    labels = ",".join(sorted(settings.selector))
    targets = {(each.protocol, each.port): each.target for each in spec.expand_port_maps(settings.ports)}
    return PolicyService(
        Selector(SelectorKind.LABELS, labels) if labels else Selector(SelectorKind.NAME, name), targets, ips
    )


def compose_owner_labels(service: Service) -> tuple[str, ...]:
    """Return the labels of the Compose service that has declared a service, or () if none has."""
    project, _, name = ("" if service.selector else service.owner).partition("/")
    return (f"{compose.PROJECT}={project}", f"{compose.SERVICE}={name}") if project else ()
