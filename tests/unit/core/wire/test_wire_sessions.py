"""How a session goes from candidate to current to retired."""

import pytest

from meshd.core.wire.header import session_header_tags
from meshd.core.wire.sessions import Sessions

ME, A, B = b"m" * 16, b"a" * 16, b"b" * 16
ONE, TWO, THREE = b"1" * 16, b"2" * 16, b"3" * 16


def test_hello_cannot_claim_the_local_host_id_or_an_established_session():
    table = Sessions(ME)
    table.set_current(A, ONE)
    table.add_candidate(B, ONE)
    table.add_candidate(ME, TWO)
    assert (table.find(session_header_tags(ONE)), table.find(session_header_tags(TWO))) == (
        table.current(A),
        None,
    )


def test_session_belongs_to_the_host_that_completes_the_handshake():
    table = Sessions(ME)
    table.add_candidate(B, ONE)
    assert table.set_current(A, ONE)
    table.forget(B)
    assert table.find(session_header_tags(ONE)).host == A


def test_completed_handshake_retires_only_that_hosts_half_open_sessions():
    table = Sessions(ME)
    for host, session in ((A, ONE), (A, TWO), (B, THREE)):
        table.add_candidate(host, session)
    table.set_current(A, ONE)
    assert [table.is_retired(session_header_tags(each)) for each in (ONE, TWO, THREE)] == [False, True, False]
    table.forget(A)
    assert [table.find(session_header_tags(each)) is None for each in (ONE, TWO, THREE)] == [
        True,
        True,
        False,
    ]


@pytest.mark.parametrize(("kept", "retired"), [(3, [True, True, True]), (1, [True, False, False])])
def test_sessions_of_a_forgotten_host_are_retired_up_to_the_limit(monkeypatch, kept, retired):
    monkeypatch.setattr("meshd.core.wire.sessions.RETIRED_SESSIONS", kept)
    table, tags = Sessions(ME), [session_header_tags(each) for each in (ONE, TWO, THREE)]
    table.set_current(A, ONE)
    for host, session in ((B, B), (A, TWO), (A, THREE)):
        table.add_candidate(host, session)
    for _ in range(2):
        table.forget(A)
        assert ([*map(table.find, tags)], [*map(table.is_retired, tags)]) == ([None] * 3, retired)
