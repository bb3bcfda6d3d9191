"""Creates the records by which a host takes over a forgotten host's address blocks, or gives them back.

state/addresses/successors.py decides which host is the heir of a block. The heir takes the block only after
it has compared its state with every remaining member (survey.py). It then knows which addresses the forgotten
host had given away. It would also have learnt if the host that ran `meshctl forget` has been expelled.
"""

from collections.abc import Collection, Sequence

from meshd.core.node.core import Node
from meshd.core.node.expulsion import current_members
from meshd.core.state.addresses.grants import GrantBook
from meshd.core.state.addresses.successors import successor_of_forgotten, transfer_grants
from meshd.model import HostId, Item, Key, Kind, NetworkId, Takeover


def inheritance_grants(
    book: GrantBook, networks: Sequence[NetworkId], giver: HostId, heir: HostId, members: Collection[HostId]
) -> list[Item]:
    """Return the grants by which ``heir`` would take over its share of a forgotten host's blocks."""

    def recipient(key: bytes) -> HostId | None:
        return heir if successor_of_forgotten(book, key, members) == heir else None

    return transfer_grants(book, networks, giver, recipient)


def pending_takeover_records(node: Node, book: GrantBook, networks: Sequence[NetworkId]) -> list[Item]:
    """Return the records by which this host takes over the blocks that it inherits from forgotten hosts.

    Commit them only if ``Node.uncompared_members`` is empty. If `meshctl forget` ran on another host, that
    host may turn out to be expelled, so each grant comes with a TAKEOVER record that allows it to be undone.
    """
    forgotten = {item.id: item for item in node.store.all(Kind.FORGOTTEN)}
    members = {member.id for member in current_members(node)}
    records: list[Item] = []
    for host, forget in sorted(forgotten.items()):
        grants = inheritance_grants(book, networks, host, node.me, members)
        records += grants
        if host not in node.authority.expelled and forget.version.writer != node.me:
            records += [Item(Kind.TAKEOVER, grant.id, grant.version, Takeover(host)) for grant in grants]
    return records


def undo_invalid_takeovers(
    node: Node, book: GrantBook, networks: Sequence[NetworkId]
) -> tuple[list[Item], list[Key]]:
    """Undo the takeovers from hosts that are members again because their removal was invalid.

    Return the grants that give the blocks back, and the keys of the TAKEOVER records to delete.
    """
    marks = {
        item.id: item.body.forgotten
        for item in node.store.live(Kind.TAKEOVER)
        if isinstance(item.body, Takeover)
    }
    members = {member.id for member in node.others()} if marks else set()
    owners = {grant: host for grant, host in marks.items() if host in members}
    if not owners:
        return [], []
    return transfer_grants(book, networks, node.me, owners.get), [
        Key(Kind.TAKEOVER, grant) for grant in owners
    ]
