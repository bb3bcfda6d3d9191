"""The records of thousands of members that do not run."""

from meshd.core.state.capabilities import SUPPORTED
from meshd.model import Item, Kind, MemberFacts, Rank, Version


def absent_member(number, rank=Rank.ALIVE):
    """Return the MEMBER record of the host absentN. The ids of the first 65,536 ascend with their numbers."""
    id_ = number.to_bytes(2) + b"absent member."
    facts = MemberFacts(
        f"absent{number}", bytes((198, 18)) + number.to_bytes(2), 7947, id_, features=SUPPORTED
    )
    return Item(Kind.MEMBER, id_, Version(1, rank, id_), facts)
