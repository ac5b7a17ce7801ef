"""Runs ``kvctl`` in the namespace of an asynchronous test."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Awaitable, Callable

import pytest

from recipes import Client
from recipes.ctl.cli import main

SECONDS = 60

Kvctl = Callable[..., Awaitable[str]]


@pytest.fixture
def kvctl(endpoint: str, namespace: str) -> Kvctl:
    """Runs kvctl in the test's namespace; answers what it printed, or its error."""

    async def run(*arguments: str, stdin: str = "", code: int = 0) -> str:
        out, err = io.BytesIO(), io.BytesIO()
        command = [*arguments, "--endpoints", endpoint, "--namespace", namespace, "--command-timeout", f"{SECONDS}s"]
        ended = await asyncio.to_thread(main, command, io.BytesIO(stdin.encode()), out, err, {})
        assert ended == code, err.getvalue().decode()
        return (err if code else out).getvalue().decode()

    return run


async def schema_of(kv: Client, key: str) -> None:
    """Wait until the program has stored its schema."""
    now = await kv.range(f"{key}@schema")
    if not now:
        async with kv.watch(f"{key}@schema", start_revision=now.revision + 1) as events:
            await events.next(SECONDS)


async def both_outputs(*arguments: str, stdin: str = "") -> tuple[str, str]:
    """Run kvctl, which must succeed; return what it printed, and what it complained about."""
    out, err = io.BytesIO(), io.BytesIO()
    ended = await asyncio.to_thread(main, list(arguments), io.BytesIO(stdin.encode()), out, err, {})
    assert ended == 0, err.getvalue().decode()
    return out.getvalue().decode(), err.getvalue().decode()
