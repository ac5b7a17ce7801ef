"""Runs ``kvctl config`` for tests that need its warnings as well as its output."""

from __future__ import annotations

import asyncio
import io

import pytest
from pydantic import BaseModel

from recipes import Client, HotConfig
from recipes.ctl.cli import main
from tests.recipes.ctl.admin.commands import SECONDS, Kvctl


@pytest.fixture
def config(endpoint: str, namespace: str) -> Kvctl:
    """Runs a ``config`` command, checks its exit status, and returns both of its output streams."""

    async def run(*arguments: str, stdin: str = "", code: int = 0) -> str:
        output = io.BytesIO()
        options = ["--endpoints", endpoint, "--namespace", namespace, "--command-timeout", f"{SECONDS}s"]
        streams = io.BytesIO(stdin.encode()), output, output
        ended = await asyncio.to_thread(main, ["config", *arguments, *options], *streams, {})
        assert ended == code, output.getvalue().decode()
        return output.getvalue().decode()

    return run


async def store_schemas(kv: Client, key: str, default: BaseModel, base: str | list[str] | None = "common") -> None:
    """Leave the schemas that a process with these settings stores."""
    async with HotConfig(kv, key, model=type(default), default=default, base=base) as settings:
        for layer in settings._layers:
            await layer.reports.wait_for_schema()
