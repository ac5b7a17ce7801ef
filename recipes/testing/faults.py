"""Fault injection for sessions, connections and the store's history.

Each function accepts an object from ``recipes`` or ``recipes.sync``. With the latter it blocks instead of returning a
coroutine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import overload

from kvserver.proto import rpc_pb2
from recipes._runtime.wrapper import inner_of
from recipes.client.client import Client
from recipes.client.session import Session
from recipes.client.session_internals import pause_keepalive, resume_keepalive
from recipes.errors import LeaseNotFoundError
from recipes.sync import bridge
from recipes.sync.client.client import Client as BlockingClient
from recipes.sync.client.session import Session as BlockingSession

LOST_SECONDS_MAX = 10.0
"""How long :func:`expire_session` waits for the session to notice."""


@overload
def expire_session(session: Session) -> Coroutine[object, object, None]: ...


@overload
def expire_session(session: BlockingSession) -> None: ...


def expire_session(session: Session | BlockingSession) -> Coroutine[object, object, None] | None:
    """Revoke a session's lease as if its TTL had expired, and wait until the session notices.

    Args:
        session: An open session. Await the result unless the session is from ``recipes.sync``.
    """
    if isinstance(session, BlockingSession):
        return bridge.run(_expire(inner_of(session)))
    return _expire(session)


async def _expire(session: Session) -> None:
    # Use the raw RPC, because `revoke_lease` would notify the session first, unlike a real expiry.
    try:
        await session.client.rpc.lease.revoke(rpc_pb2.LeaseRevokeRequest(ID=session.lease_id))
    except LeaseNotFoundError:
        # The lease has already expired.
        pass
    session.probe()
    async with asyncio.timeout(LOST_SECONDS_MAX):
        await session.lost.wait()


def pause_session(session: Session | BlockingSession) -> None:
    """Suspend a session's keep-alives and state updates, as if its process were paused. See :func:`resume_session`.

    The session's local clock keeps running, as it would in a paused process.
    """
    if isinstance(session, BlockingSession):
        bridge.call(pause_session, inner_of(session))
    else:
        pause_keepalive(session)


def resume_session(session: Session | BlockingSession) -> None:
    """Resume a session that :func:`pause_session` suspended."""
    if isinstance(session, BlockingSession):
        bridge.call(resume_session, inner_of(session))
    else:
        resume_keepalive(session)


def drop_connection(client: Client | BlockingClient, *, sessions: bool = True) -> None:
    """Drop a client's connection, as a network failure would. The client reconnects automatically.

    Args:
        client: The client.
        sessions: Also drop the connection used for session keep-alives.
    """
    if isinstance(client, BlockingClient):
        bridge.call(drop_connection, bridge.inner_client(client), sessions=sessions)
        return
    core = client._core
    core.channel.drop()
    if sessions:
        for hub in core.keepalive_hubs():
            hub.drop()


@overload
def compact(client: Client) -> Coroutine[object, object, int]: ...


@overload
def compact(client: BlockingClient) -> int: ...


def compact(client: Client | BlockingClient) -> Coroutine[object, object, int] | int:
    """Compact the store's history up to the current revision, and return that revision.

    A disconnected watch that needs an older revision can no longer resume. Await the result unless the client is from
    ``recipes.sync``.
    """
    return bridge.run(_compact(bridge.inner_client(client))) if isinstance(client, BlockingClient) else _compact(client)


async def _compact(client: Client) -> int:
    request = rpc_pb2.RangeRequest(key=b"\0", count_only=True)
    revision = (await client.rpc.kv.range(request)).header.revision
    await client.compact(revision, physical=True)
    return revision
