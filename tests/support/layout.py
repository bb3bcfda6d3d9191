"""Helpers for the tests of address ownership."""

from meshd.core.state.addresses.grants import GrantBook, grant_to_record


def texts(space, index):
    """Return the addresses of an index with their prefix length, IPv4 first: ``10.1.0.2/20``."""
    return tuple(f"{subnet.address(index)}/{subnet.prefix.prefixlen}" for subnet in space.subnets)


def book_of(*grants):
    book = GrantBook()
    for grant in grants:
        assert book.add(grant_to_record(grant))
    return book
