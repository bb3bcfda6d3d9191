"""Twins: networks that have the same name, because hosts that could not reach each other each created one.

The name refers to one twin, the keeper (state/lookup.py). Twins have separate address spaces, so endpoints
cannot move between them. But an empty twin is merged into the keeper (policy/twins.py): the keeper gets its
policy and services, and the twin's tombstone names the keeper.
"""

from collections.abc import Iterator
from typing import NamedTuple

import trio

from meshd import shell
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.errors import Conflict
from meshd.model import HostId, Isolation, Kind, Network, NetworkId, Removed, text_id
from meshd.system.agent.tables import Tables

MERGE_WAIT_S = 8.0  # how long an attach waits for the merge of a twin that is stricter than its keeper
POLL_S = 0.1


class TwinPair(NamedTuple):
    """A network that has lost its name, and the network that has kept the name."""

    twin: NetworkId
    keeper: NetworkId


def twin_pairs(tables: Tables) -> Iterator[TwinPair]:
    """Yield each network that has lost its name to another."""
    for name in sorted(tables.networks.shared_names):
        keeper, *others = tables.networks.networks_with_name(name)
        yield from (TwinPair(twin, keeper) for twin in others)


def merge_target(tables: Tables, network: NetworkId) -> NetworkId | None:
    """Return the live network that a removed one was merged into, directly or in several steps."""
    seen = set()
    while network not in seen and isinstance(body := tables.store.body(Kind.NETWORK, network), Removed):
        seen.add(network)
        network = body.into
    return network if seen and network in tables.networks else None


def address_owners(tables: Tables, network: NetworkId) -> set[HostId]:
    """Return the members that were given addresses of a network. No other host can have endpoints on it."""
    given = {host for host in tables.members if tables.grants.held_by(network, host)}
    return (given | {tables.networks[network].creator}) & (tables.members.keys() - tables.gone())


def protection_only_in_twin(twin: Network, keeper: Network) -> str:
    """Return the protective setting that only the twin has: "internal", "encrypted" or ""."""
    if twin.internal and not keeper.internal:
        return "internal"
    return "encrypted" if is_encrypted(twin) and not is_encrypted(keeper) else ""


async def wait_for_isolations(tables: Tables, name: str) -> None:
    """Wait until the network that a name refers to is as strict as the empty twins that this host has used.

    A twin loses the name when its last container stops. That container must not start again on the keeper
    without its isolation or encryption. Raises Conflict if the twin is not merged in time.
    """
    deadline = trio.current_time() + MERGE_WAIT_S
    while name in tables.networks.shared_names and (twin := _stricter_twin(tables, name)):
        if trio.current_time() >= deadline:
            shown = tables.networks.display_name(twin)
            keeper = tables.networks.networks_with_name(name)[0]
            setting = protection_only_in_twin(tables.networks[twin], tables.networks[keeper])
            lack = f"is not {setting}, unlike" if setting else "lacks isolations of"
            raise Conflict(
                f"network {name} {lack} {shown}, which was created with the same name; nothing was attached",
                f"meshctl status says why the two are not merged; to discard {shown} and its policy: "
                + shell.meshctl("network", "rm", text_id(twin)),
            )
        await trio.sleep(POLL_S)


def _stricter_twin(tables: Tables, name: str) -> NetworkId | None:
    keeper, *others = tables.networks.networks_with_name(name)
    closed: dict[NetworkId, set[tuple[str, bool]]] = {id_: set() for id_ in (keeper, *others)}
    for kind in (Kind.ISOLATION, Kind.LOCAL_ISOLATION):
        for item in tables.store.live(kind):
            if isinstance(item.body, Isolation) and item.body.network in closed and not item.body.audit:
                closed[item.body.network].add((item.body.selector, item.body.egress))
    empty = (id_ for id_ in others if not tables.networks[id_].removing and not tables.has_containers(id_))
    for twin in empty:
        stricter = closed[twin] - closed[keeper] or protection_only_in_twin(
            tables.networks[twin], tables.networks[keeper]
        )
        if stricter and (
            tables.me in address_owners(tables, twin) or tables.store.get(Kind.LOCAL_NETWORK, twin)
        ):
            return twin
    return None
