"""Chooses the selectors of suggested rules. No I/O.

A selector should cover an endpoint's replicas, including those that start later, and no other endpoint.
Replicas belong to one Compose project and service, or else have equal labels.
"""

from collections.abc import Collection, Iterable, Iterator

from meshd.core.state import compose
from meshd.core.state.labels import Labels
from meshd.features.policy.model.decide import Policy
from meshd.features.policy.model.peers import FlowPeer, PeerRole
from meshd.features.policy.model.selectors import (
    DOMAIN_PREFIX,
    HOST,
    INTERNAL_DOMAIN_PREFIX,
    INTERNET_WORD,
    KEYWORDS,
    OUTSIDE,
    SELECTOR_MAX_CHARS,
    Selector,
    SelectorKind,
    is_valid_endpoint_name,
    matches,
)
from meshd.model import text_ip

APP_LABELS = ("app", "app.kubernetes.io/name")


def workload_labels(labels: Labels) -> Labels:
    """Return the labels that an endpoint shares with its replicas, or () if no label names an application."""
    return _compose_labels(labels) or (labels if _app_labels(labels) else ())


def _compose_labels(labels: Labels) -> Labels:
    found = tuple(each for each in labels if each.partition("=")[0] in (compose.PROJECT, compose.SERVICE))
    return found if len(found) == 2 else ()


def _app_labels(labels: Labels) -> list[str]:
    return [each for each in labels if each.partition("=")[0] in APP_LABELS]


class SelectorSuggester:
    """Chooses selectors on one network. ``known`` are its endpoints, whether they run or have ended."""

    def __init__(self, policy: Policy, known: Iterable[FlowPeer]) -> None:
        self._policy = policy
        self._holders: dict[str, set[Labels]] = {}  # by name or label: the labels of the endpoints with it
        for peer in known:
            for term in (*peer.names, *peer.labels) if peer.role is PeerRole.ENDPOINT else ():
                self._holders.setdefault(term, set()).add(peer.labels)

    def caller(self, peer: FlowPeer, alike: Collection[Labels] = ()) -> str:
        """Return a selector for the end that opens a flow, or "" if none is safe.

        It may also match endpoints whose labels are in ``alike``, because those have opened the same flow.
        """
        if peer.role is PeerRole.HOST:
            return str(HOST)
        if peer.role in (PeerRole.OUTSIDE, PeerRole.DAEMON):
            return text_ip(peer.ip) if any(peer.ip) else str(OUTSIDE)  # zeros stand for a NodePort's clients
        if peer.role is PeerRole.UNKNOWN or peer.pending:
            return ""  # a rule for an unassigned address would apply to its next holder
        if (labels := _compose_labels(peer.labels)) and len(text := ",".join(labels)) <= SELECTOR_MAX_CHARS:
            return text
        if peer.role is PeerRole.SERVICE:
            return (
                self._selector_text(Selector(SelectorKind.NAME, peer.names[0]))
                if peer.names
                else ",".join(peer.labels)
            )
        found = (self._narrow_selector(each, peer.labels, alike) for each in self._candidates(peer))
        return next(filter(None, found), "")

    def called(self, peer: FlowPeer, protocol: str, port: int) -> str:
        """Return a selector for the end that accepts a flow, or "" if none is safe."""
        if peer.role is PeerRole.ENDPOINT and not (peer.pending or _compose_labels(peer.labels)):
            # The call may have come through a service, which can send the next one to any other backend.
            serving = [
                each.backends
                for each in self._policy.services.values()
                if any((key[0], target) == (protocol, port) for key, target in each.targets.items())
            ]
            for backends in _matching_selectors(serving, peer):
                return self._selector_text(backends)
        prefix = INTERNAL_DOMAIN_PREFIX if peer.internal else DOMAIN_PREFIX
        return prefix + peer.domains[0] if peer.domains else self.caller(peer)

    def _candidates(self, peer: FlowPeer) -> Iterator[Selector]:
        """Yield selectors that match an endpoint, best first."""
        yield from _matching_selectors((each.backends for each in self._policy.services.values()), peer)
        yield from (Selector(SelectorKind.LABELS, each) for each in _app_labels(peer.labels))
        yield from (Selector(SelectorKind.NAME, each) for each in peer.names if is_valid_endpoint_name(each))
        if peer.labels:
            yield Selector(SelectorKind.LABELS, ",".join(peer.labels))

    def _narrow_selector(self, selector: Selector, labels: Labels, alike: Collection[Labels]) -> str:
        """Add some of an endpoint's labels to a selector until it matches no stranger, or else return ""."""
        terms = set(selector.value.split(","))
        holders = min((self._holders.get(term, set()) for term in terms), key=len)
        strangers = [each for each in holders if each != labels and each not in alike]
        if selector.form is SelectorKind.NAME:
            return "" if strangers else self._selector_text(selector)
        strangers = [each for each in strangers if terms.issubset(each)]
        while strangers:
            left, label = min((sum(own in each for each in strangers), own) for own in labels)
            if left == len(strangers):
                return ""
            terms.add(label)
            strangers = [each for each in strangers if label in each]
        return text if len(text := ",".join(sorted(terms))) <= SELECTOR_MAX_CHARS else ""

    def _selector_text(self, selector: Selector) -> str:
        """Return a selector's text, with the prefix "name:" only if the bare name would be ambiguous."""
        name = selector.value
        service = self._policy.services.get(name)
        differs = service is not None and (
            service.backends != selector or any(port != to for (_, port), to in service.targets.items())
        )
        return str(selector) if differs or name in (*KEYWORDS, INTERNET_WORD) or name[0].isdigit() else name


def _matching_selectors(selectors: Iterable[Selector], peer: FlowPeer) -> list[Selector]:
    """Return the selectors that match an endpoint, the most specific first."""
    found = (each for each in selectors if matches(each, peer))
    return sorted(found, key=lambda each: (len(each.value), each), reverse=True)
