"""Commands that run programs, as processes beside an asynchronous test."""

from __future__ import annotations

import asyncio
import io
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress

from recipes import Cache, Client, Instance
from recipes.ctl.cli import main
from recipes.formats import Native
from tests.recipes.ctl.genuine import CLEAN_ENVIRON
from tests.support.platforms import LINUX

STEP_SECONDS = 60
PATIENCE = ("--dial-timeout=30s", "--command-timeout=30s")

RUN = ("run", "web", "--address=127.0.0.1", "--port=0", "--ttl=200")


@asynccontextmanager
async def launched(*command: str) -> AsyncIterator[Process]:
    """Run a command without a terminal; kill it at the end."""
    process = await asyncio.create_subprocess_exec(
        *command, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=CLEAN_ENVIRON, start_new_session=True
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        process.stdin.close()
        await end_of(process)


def kvctl_command(endpoint: str, *words: str) -> tuple[str, ...]:
    """Return the command line of kvctl, with the patience that a busy machine needs."""
    return (sys.executable, "-m", "recipes.ctl", f"--endpoints={endpoint}", *PATIENCE, *words)


def kvctl(endpoint: str, *words: str) -> AbstractAsyncContextManager[Process]:
    """Return kvctl as a process that ignores no signal, however the tests were started."""
    # Only GNU env has this option.
    reset_signals = ("env", "--default-signal") if LINUX else ()
    return launched(*reset_signals, *kvctl_command(endpoint, *words))


async def kvctl_here(endpoint: str, *words: str) -> tuple[int, str, str]:
    """Return exit code and both outputs of kvctl, run in this process."""
    out, err = io.BytesIO(), io.BytesIO()
    arguments = [f"--endpoints={endpoint}", *PATIENCE, *words]
    code = await asyncio.to_thread(main, arguments, io.BytesIO(), out, err, CLEAN_ENVIRON)
    return code, out.getvalue().decode(), err.getvalue().decode()


async def line_of(process: Process) -> str:
    """Return the next line of the output."""
    line = await asyncio.wait_for(process.stdout.readline(), STEP_SECONDS)
    assert line, await end_of(process)
    return line.decode().rstrip("\n")


async def complaint(process: Process, text: str) -> None:
    """Wait until the error output has a text."""
    await asyncio.wait_for(process.stderr.readuntil(text.encode()), STEP_SECONDS)


async def end_of(process: Process) -> tuple[int, str, str]:
    """Return the exit status and the rest of both outputs, when all descendants that share these are gone."""
    async with asyncio.timeout(STEP_SECONDS):
        out, err = await asyncio.gather(process.stdout.read(), process.stderr.read())
        return await process.wait(), out.decode(), err.decode()


async def registered(kv: Client, *statuses: str) -> list[Instance]:
    """Return the instances of "web" as soon as they have these statuses."""
    found: list[Instance] = []

    def fits(cache: Cache) -> bool:
        found[:] = [Native().decode("web", key.rpartition("/")[2], item.value) for key, item in cache.items()]
        return tuple(one.status for one in found) == statuses

    async with Cache(kv, "services/web") as cache:
        await cache.wait_for(fits, timeout=STEP_SECONDS)
    return found
