"""Finds the selectors that match no endpoint, as happens after a typing error. No I/O."""

from collections.abc import Container, Iterable, Mapping

from meshd.core.state import compose
from meshd.core.state.names import name_and_aliases
from meshd.features.policy.model.peers import PeerRole, peer_from_endpoint
from meshd.features.policy.model.rules import PolicyService
from meshd.features.policy.model.selectors import (
    DOMAIN_PREFIX,
    INTERNET_WORD,
    SERVICE_INTERNET,
    Selector,
    SelectorIndex,
    SelectorKind,
)
from meshd.model import Endpoint, text_ip

BY_IDENTITY = (SelectorKind.LABELS, SelectorKind.NAME, SelectorKind.NAME_OR_SERVICE)


def unmatched_selectors(
    selectors: Iterable[Selector], endpoints: Iterable[Endpoint], services: Mapping[str, PolicyService]
) -> list[Selector]:
    """Return those of ``selectors`` that name labels, an endpoint or a service, but match no endpoint."""
    meanings = {
        each: _expand_name_or_service(each, services) for each in selectors if each.form in BY_IDENTITY
    }
    index = SelectorIndex()
    for each in {each for found in meanings.values() for each in found}:
        index.count(each, 1)
    used = {
        each for endpoint in endpoints if meanings for each in index.matching(peer_from_endpoint(endpoint))
    }
    return [selector for selector, found in meanings.items() if used.isdisjoint(found)]


def _expand_name_or_service(selector: Selector, services: Mapping[str, PolicyService]) -> list[Selector]:
    if selector.form is not SelectorKind.NAME_OR_SERVICE:
        return [selector]
    service = services.get(selector.value)
    return [Selector(SelectorKind.NAME, selector.value), *([service.backends] if service else [])]


def internet_name_clash_note(
    selectors: Iterable[Selector], endpoints: Iterable[Endpoint], services: Container[str]
) -> list[str]:
    """Return a note if the keyword ``internet`` is used where an endpoint or a service has that name."""
    if all(each.form is not SelectorKind.INTERNET for each in selectors):
        return []
    if INTERNET_WORD in services:
        return [f"{INTERNET_WORD} means all public addresses; for the service, write {SERVICE_INTERNET}"]
    if any(INTERNET_WORD in peer_from_endpoint(each).names for each in endpoints):
        return [f"{INTERNET_WORD} means all public addresses; for the endpoint, write name:internet"]
    return []


def has_containers(endpoints: Iterable[Endpoint]) -> bool:
    """Return whether there is an endpoint that a selector could match. The hosts' own do not count."""
    return any(peer_from_endpoint(each).role is PeerRole.ENDPOINT for each in endpoints)


def no_match_message(network: str, selectors: Iterable[Selector]) -> str:
    """Say that selectors match no endpoint."""
    return f"no endpoint on {network} matches {' or '.join(map(str, selectors))}"


def kubernetes_service_hint(name: str) -> str:
    """Say what to write in place of a Kubernetes Service's DNS name. Return "" for any other name."""
    match name.split("."):
        case [service, namespace, "svc"] | [service, namespace, "svc", *_, "local"]:
            return f"give the Service's ClusterIP instead: kubectl -n {namespace} get service {service}"
    return ""


def host_name_hint(selector: Selector, endpoints: Iterable[Endpoint]) -> str:
    """Return "; " and a tip if a selector has the name of a host's own endpoint, or else ""."""
    for each in endpoints if selector.form in BY_IDENTITY else ():
        if peer_from_endpoint(each).role is PeerRole.HOST and selector.value in name_and_aliases(each):
            return (
                f"; {selector.value} is a host, which cannot be isolated; "
                f"in a rule, write host for all hosts, or {text_ip(each.ips[0])} for this one"
            )
    return ""


def selector_mistake_hint(selector: Selector) -> str:
    """Return "; " and a tip if a selector looks like a common mistake, or else ""."""
    if selector.value.startswith(f"{compose.PROJECT}="):
        return "; PROJECT/SERVICE takes a Compose project, not a network"
    if selector.form is not SelectorKind.NAME_OR_SERVICE:
        return ""
    if selector.value in ("all", "any"):
        return "; to select everything, write *"
    if hint := kubernetes_service_hint(selector.value):
        return f"; {hint}"
    if "." in selector.value:
        return (
            f"; for a DNS name, write {DOMAIN_PREFIX}{selector.value}, and for an endpoint, "
            "leave out its network and domain"
        )
    return ""
