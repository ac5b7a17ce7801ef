"""Runs ``kvctl problems``, and reads its output."""

import asyncio
import io
import json

from recipes.ctl.cli import main
from tests.recipes.ctl.inventory.commands import kvctl


async def run(endpoint, *arguments, **options):
    return await asyncio.to_thread(kvctl, endpoint, *arguments, **options)


async def listed(endpoint, namespace, *arguments):
    """Return the applications' problems and the notes. Other tests share the cluster."""
    output, notes = await run(endpoint, "problems", *arguments, "-w", "json", "--namespace", namespace)
    return [row for row in json.loads(output) if row["subject"] != "cluster"], notes


async def on_terminal(endpoint, *arguments):
    terminal = io.BytesIO()
    terminal.isatty = lambda: True
    command = [*arguments, "--endpoints", endpoint, "--command-timeout=60s"]
    assert await asyncio.to_thread(main, command, io.BytesIO(), terminal, terminal, {}) == 0
    return terminal.getvalue().decode()
