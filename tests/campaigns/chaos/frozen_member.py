"""The fault in which a frozen member resumes and executes the requests that it holds.

What the workers have sent to that member is a matter of chance, so probes add the requests whose repetition would do
harm. A probe is a generator with its own client and three steps:

1. It prepares, so that its next request is the write in question.
2. While the member is frozen, it makes the call, and undoes it if it can.
3. After the member has resumed, it yields what it has found, if anything.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing, suppress

from recipes import Client, Limit, Lock, OutcomeUnknownError, Session
from recipes.errors import AcquireTimeoutError
from tests.campaigns.chaos.history import HELD_WRITE, History
from tests.campaigns.chaos.limits import KEEP_SECONDS
from tests.campaigns.chaos.worker import EXPECTED
from tests.support.processes import ServerProcess
from tests.support.waiting import SECONDS_MAX

PREFIX = "frozen/"
RESEND_SECONDS = 20
"""Long enough for a call to succeed on another member, also after an election."""

Probe = AsyncGenerator[str | None, None]


async def _plain_write(kv: Client, name: str) -> Probe:
    """Show that the fault works: a write that the client has given up is applied when the member resumes."""
    key = f"{PREFIX}plain/{name}"
    yield None
    with suppress(OutcomeUnknownError):
        await kv.put(key, "")
    is_held = await kv.get(key) is None
    yield None
    if is_held and await kv.get(key) is not None:
        yield HELD_WRITE


async def _create(kv: Client, name: str) -> Probe:
    key = f"{PREFIX}created/{name}"
    await kv.put(f"{key}-first", "", ttl=KEEP_SECONDS, if_absent=True)
    yield None
    await kv.put(key, "", ttl=KEEP_SECONDS, if_absent=True)
    await kv.delete(key)
    yield None
    if await kv.get(key) is not None:
        yield f"if_absent: {key} was created again after its deletion"


async def _limit(kv: Client, name: str) -> Probe:
    limit = Limit(kv, "frozen", 3, per=KEEP_SECONDS, timeout=RESEND_SECONDS)
    await limit.allow(name)
    yield None
    await limit.allow(name)
    yield None
    if not await limit.allow(name):
        yield f"limit: a call for {name} was counted twice"


async def _lock(kv: Client, name: str) -> Probe:
    key = f"locks/frozen/{name}"
    async with Session(kv, ttl=RESEND_SECONDS) as session:
        yield None
        async with Lock(kv, key, session=session, timeout=RESEND_SECONDS):
            pass
        yield None
        try:
            async with Lock(kv, key, timeout=RESEND_SECONDS):
                pass
        except AcquireTimeoutError:
            yield f"leftover: {key} is taken again after its release"


async def _client_of(member: ServerProcess, endpoints: str, stack: AsyncExitStack) -> Client:
    """Return a client that knows every member and uses this one. A new client chooses at random."""
    async with asyncio.timeout(SECONDS_MAX):
        while True:
            kv = await stack.enter_async_context(Client(endpoints))
            await kv.get(PREFIX, timeout=SECONDS_MAX)
            if kv.connected_to is not None and kv.connected_to.port == member.port:
                return kv


async def _step(probe: Probe) -> str | None:
    try:
        return await anext(probe, None)
    except EXPECTED:
        # A failed call guarantees nothing that could be checked, so the probe ends.
        return None


async def freeze(member: ServerProcess, endpoints: str, history: History) -> None:
    """Stop a member until every probe has given it up, resume it, and add the probes' findings to the history."""
    async with AsyncExitStack() as stack:
        probes = []
        for create_probe in (_plain_write, _create, _limit, _lock):
            kv = await _client_of(member, endpoints, stack)
            probes.append(await stack.enter_async_context(aclosing(create_probe(kv, f"round-{history.rounds}"))))
        await asyncio.gather(*map(_step, probes))
        os.kill(member.pid, signal.SIGSTOP)
        try:
            await asyncio.gather(*map(_step, probes))
        finally:
            os.kill(member.pid, signal.SIGCONT)
        await asyncio.to_thread(member.wait_ready, SECONDS_MAX)
        async with Client(member.endpoint, timeout=SECONDS_MAX) as resumed:
            # The write's outcome can be unknown if the member was the leader before it was frozen.
            with suppress(OutcomeUnknownError):
                # This write queues behind the requests that the member received while it was frozen.
                await resumed.put(f"{PREFIX}resumed", "")
        for found in await asyncio.gather(*map(_step, probes)):
            if found == HELD_WRITE:
                history.faults[HELD_WRITE] += 1
            elif found is not None:
                history.findings.append(found)
