"""The faults of ``recipes.testing`` on blocking objects."""

from __future__ import annotations

import pytest

from recipes.sync import Client, CompactedError, Lock, Session, SessionLostError
from recipes.testing import compact, drop_connection, expire_session, pause_session, resume_session

SECONDS = 30


def test_blocking_lock_raises_session_lost_and_fails_fenced_writes_after_session_expiry(client: Client) -> None:
    with pytest.raises(SessionLostError), Lock(client, "jobs", ttl=600) as held:
        expire_session(held.session)
    assert not client.txn(when=[held.guard()])


def test_blocking_session_is_renewed_only_while_it_is_not_paused(client: Client, endpoint: str) -> None:
    with Session(client, ttl=600) as session:
        pause_session(session)
        with Client(endpoint) as other:
            other.revoke_lease(session)
        session.probe()
        assert not session.lost.wait(0.2)
        resume_session(session)
        session.probe()
        assert session.lost.wait(SECONDS)


def test_blocking_client_reconnects_after_drop_connection(client: Client) -> None:
    client.put("k", "v")
    connection = client._inner._core.channel._connection
    drop_connection(client)
    assert client.get("k").text == "v"
    assert connection.closed


def test_compact_helper_discards_earlier_revisions_for_a_blocking_client(client: Client) -> None:
    first = client.put("k", "1")
    assert client.put("k", "2").revision == compact(client)
    with pytest.raises(CompactedError):
        client.range("k", revision=first.revision)
