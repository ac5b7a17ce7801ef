"""Writes that leave no doubt behind: after a cancellation, and after a lost answer.

A write that is given up half-way leaves an unknown behind: a key, a lease. So the steps of recipes that change the
store run through :func:`shielded`: a cancellation waits until the step's outcome is known, and then takes its course,
with the caller's ``except`` and ``finally`` undoing what was done. That nobody has to wait for servers that are away is
the affair of the calls around these steps, see :mod:`recipes.client.cancellation`.

The client never repeats a write whose outcome is unknown. :func:`commit_once` does, for a txn that creates a key which
nothing else creates: an attempt that finds the key knows that an earlier attempt arrived. From the first lost answer on
no failure of a later attempt says that nothing happened. Where others may delete the key, its absence proves nothing,
and the caller passes ``verify``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, TypeVar

from recipes._base.arguments import in_seconds
from recipes.client.background_cleanup import CUT_OFF
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import now
from recipes.client.retry import Retry, is_outage
from recipes.client.txn import Compare, CreateRevision, Get, Operation
from recipes.errors import (
    NO_SPACE_TEXT,
    ClientError,
    CompactedError,
    OutcomeUnknownError,
)

T = TypeVar("T")

logger = logging.getLogger("recipes.client.safe_writes")


def fence(client: Client, key: str | bytes, token: int) -> Compare:
    """Return the condition that a key is still the one created at revision ``token``.

    It means the same key in a txn of any client, whatever that one's namespace.
    """
    compare = CreateRevision(client.namespace + to_bytes(key)) == token
    return replace(compare, absolute=True)


async def shielded(work: Coroutine[Any, Any, T]) -> T:
    """Run a step that writes to its end; a cancellation of the caller is raised after it, and its result is dropped.

    For steps within :func:`~recipes.client.cancellation.opening` and :func:`~recipes.client.cancellation.closing`.
    ``work`` must be bounded in time, and store in an object what its caller needs to know for undoing it.
    """
    task = asyncio.get_running_loop().create_task(work)
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait({task})
        except asyncio.CancelledError as error:
            cancelled = error
            if error.args == (CUT_OFF,):
                task.cancel(CUT_OFF)
    if cancelled is not None:
        if not task.cancelled():
            task.exception()  # seen; the cancellation takes precedence
        raise cancelled
    return task.result()


async def commit_once(
    client: Client,
    marker: str,
    then: Sequence[Operation],
    *,
    when: Sequence[Compare] = (),
    timeout: float | timedelta | None = None,
    id: str = "",
    verify: Callable[[], Awaitable[int | None]] | None = None,
) -> int | None:
    """Run a txn that creates ``marker``; repeat it when its answer is lost.

    Args:
        client: The client.
        marker: A key with a name that nobody else ever uses; ``then`` must put it.
        then: What to do.
        when: Conditions.
        timeout: Seconds to try; the client's default when None.
        id: What the caller can repeat the txn with, for the error.
        verify: Required if ``marker`` may be deleted and ``when`` would still hold. Called after each lost response,
            before the retry. Returns a revision if the txn has happened, None if it is safe to retry, and raises
            ``CompactedError`` if that can no longer be determined.

    Returns:
        The revision at which it happened; None when the conditions did not hold, and then it never happens.

    Raises:
        OutcomeUnknownError: it may or may not have happened.
        ClientError: the servers refused, or could not be reached; it did not happen.
    """
    deadline = now() + (client._core.config.timeout_seconds if timeout is None else in_seconds(timeout))
    retry: Retry | None = None
    doubt: ClientError | None = None
    unverified = False
    while True:
        try:
            if unverified and verify is not None and (revision := await verify()) is not None:
                return revision
            unverified = False
            result = await client.txn(
                when=[CreateRevision(marker) == 0, *when],
                then=then,
                otherwise=[Get(marker, keys_only=True)],
                timeout=seconds_until(deadline),
            )
        except ClientError as error:
            if isinstance(error, OutcomeUnknownError):
                doubt, unverified = error, True
            elif error.message == NO_SPACE_TEXT:
                try:
                    done = await client.range(marker, keys_only=True, timeout=seconds_until(deadline))
                except ClientError:
                    doubt = doubt or error
                else:
                    if done.first is not None:
                        return done.first.create_revision
            if doubt is None:
                raise
            if is_outage(error):
                retry = retry or Retry(logger, marker, seconds=deadline - now())
                await retry.backoff(error)
                if retry.remaining > 0:
                    continue
            raise _unknown(doubt, id, error) from error
        if result.succeeded:
            return result.revision
        earlier = result.range(0).first
        return None if earlier is None else earlier.create_revision


def seconds_until(deadline: float) -> float:
    """Return the timeout of a request that has to end by ``deadline``."""
    return max(0.05, deadline - now())


def _unknown(doubt: ClientError, id: str, last: ClientError) -> OutcomeUnknownError:
    hint = f"; repeat the call with id={id!r}, which does nothing if it has happened" if id else ""
    if isinstance(last, CompactedError):
        hint = f"; {last.message}, so repeating the call with id={id!r} may store it a second time"
    return OutcomeUnknownError(doubt.code, doubt.message + hint, id=id)
