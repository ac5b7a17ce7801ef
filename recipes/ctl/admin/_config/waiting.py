"""``config status --wait``: waits until every listed process has applied the active version."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from recipes.client.lease_clock import now
from recipes.config.internals import readers_of
from recipes.config.status import ReaderStatus
from recipes.config.store import ConfigStore

POLL_SECONDS_MIN = 0.1
POLL_SECONDS_MAX = 1.0
"""The interval doubles up to this, because one poll reads the records of up to thousands of processes."""

NAMED_MAX = 20


async def wait_until_applied(store: ConfigStore, seconds: float) -> tuple[list[ReaderStatus], str]:
    """Return the processes, and an error that names those that have not applied the version in time, or ""."""
    deadline = now() + seconds
    interval = POLL_SECONDS_MIN
    while True:
        readers = await readers_of(store)
        behind = await _behind(store, readers)
        if readers and not behind:
            return readers, ""
        if now() >= deadline:
            return readers, _describe(store.key, readers, behind, seconds)
        await asyncio.sleep(min(interval, deadline - now()))
        interval = min(2 * interval, POLL_SECONDS_MAX)


async def _behind(store: ConfigStore, readers: Sequence[ReaderStatus]) -> list[ReaderStatus]:
    applied = {"current"}
    if any(one.state == "canary" for one in readers):
        staged, current = await asyncio.gather(store.staged(), store.current())
        # A publish during a rollout does not reach the canary instances.
        if staged is not None and staged.base == (0 if current is None else current.version):
            applied.add("canary")
    return [one for one in readers if one.state not in applied]


def _describe(key: str, readers: Sequence[ReaderStatus], behind: Sequence[ReaderStatus], seconds: float) -> str:
    if not readers:
        return f"no process is listed for {key} after {seconds:g} s, so none is known to have applied it"
    lines = [
        f"\n  {one.service or 'a HotConfig'} on {one.host}, PID {one.pid}: {one.state}"
        + (f" ({one.rejection})" if one.rejection else "")
        for one in behind[:NAMED_MAX]
    ]
    more = f"\n  and {len(behind) - NAMED_MAX} more" if len(behind) > NAMED_MAX else ""
    return (
        f"{len(behind)} of {len(readers)} processes have not applied the active version of {key} after {seconds:g} s:"
        f"{''.join(lines)}{more}"
    )
