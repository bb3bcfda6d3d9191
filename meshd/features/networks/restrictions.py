"""Decides which networks outlive their project or their Docker network."""

from meshd.core.state.networks.encrypted import is_encrypted
from meshd.model import Kind, NetworkId, Service
from meshd.system.agent.tables import Tables

POLICY_KINDS = (Kind.RULE, Kind.ISOLATION, Kind.LOCAL_RULE, Kind.LOCAL_ISOLATION)


def restrictions_of(tables: Tables, network: NetworkId) -> set[str]:
    """Return the restrictions that a network's removal would lift. Only the user removes such a network."""
    found = {"encryption"} if is_encrypted(tables.networks[network]) else set()
    for kind in (*POLICY_KINDS, Kind.SERVICE, Kind.LOCAL_SERVICE):
        for body in (item.body for item in tables.store.live(kind)):
            returns = isinstance(body, Service) and body.label and not body.manual  # with its containers
            if getattr(body, "network", None) == network and not returns:
                found.add("policy" if kind in POLICY_KINDS else "services")
    return found
