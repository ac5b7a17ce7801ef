"""Faults as functions: what goes wrong in the field, on demand.

Each takes an object of ``recipes`` or of ``recipes.sync``. For the latter it blocks, and there is nothing to await.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import overload

from kvserver.proto import rpc_pb2
from recipes.client.client import Client
from recipes.client.session import Session
from recipes.client.types import unnamed_leases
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
    """End a session's lease on the server, as if its TTL had passed, and wait until the session knows.

    Args:
        session: An open session. Await the result, unless it is one of ``recipes.sync``.
    """
    if isinstance(session, BlockingSession):
        return bridge.run(_expire(session._inner))
    return _expire(session)


async def _expire(session: Session) -> None:
    try:
        await session.client.revoke_lease(session)
    except LeaseNotFoundError:
        pass  # it expired by itself meanwhile
    session.probe()
    async with asyncio.timeout(LOST_SECONDS_MAX):
        await session.lost.wait()


def pause_session(session: Session | BlockingSession) -> None:
    """Stop renewing a session and telling its state, as if its process were stopped; see :func:`resume_session`.

    Its local clock runs on, as a stopped process's does.
    """
    if isinstance(session, BlockingSession):
        bridge.call(pause_session, session._inner)
    elif session._keeper is not None:
        unnamed_leases.discard(session._keeper.lease_id)  # no later lock is to get a lease that nobody renews
        session._hub().remove(session._keeper)


def resume_session(session: Session | BlockingSession) -> None:
    """Let a paused session go on, as if its process were continued."""
    if isinstance(session, BlockingSession):
        bridge.call(resume_session, session._inner)
    elif session._keeper is not None:
        session._hub().add(session._keeper)


def drop_connection(client: Client | BlockingClient, *, sessions: bool = True) -> None:
    """Cut a client's connection, as a network failure would; it reconnects by itself.

    Args:
        client: The client.
        sessions: Also cut the connection over which its sessions are renewed.
    """
    if isinstance(client, BlockingClient):
        bridge.call(drop_connection, bridge.inner_client(client), sessions=sessions)
        return
    client._core.channel.drop()
    if sessions:
        for hub in (client._core._loop_keepalives, client._core._thread_keepalives):
            if hub is not None:
                hub.drop()


@overload
def compact(client: Client) -> Coroutine[object, object, int]: ...


@overload
def compact(client: BlockingClient) -> int: ...


def compact(client: Client | BlockingClient) -> Coroutine[object, object, int] | int:
    """Compact the store's history up to the present; return the revision.

    A watch that is disconnected now and needs anything older will find its history gone. Await the result, unless the
    client is one of ``recipes.sync``.
    """
    return bridge.run(_compact(bridge.inner_client(client))) if isinstance(client, BlockingClient) else _compact(client)


async def _compact(client: Client) -> int:
    request = rpc_pb2.RangeRequest(key=b"\0", count_only=True)
    revision = (await client.rpc.kv.range(request)).header.revision
    await client.compact(revision, physical=True)
    return revision
