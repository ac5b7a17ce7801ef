"""The examples' entry point: ``run(main)`` parses ``--endpoints`` and runs ``main(kv)``."""

from __future__ import annotations

import argparse
import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable

from recipes import Client, RecipeError


def run(main: Callable[[Client], Awaitable[None]]) -> None:
    """Run an example as a program; its module docstring is the help text."""
    parser = argparse.ArgumentParser(
        description=inspect.getdoc(inspect.getmodule(main)),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--endpoints", help="comma-separated HOST:PORT list (default: $KVCTL_ENDPOINTS)"
    )
    arguments = parser.parse_args()

    async def connected() -> None:
        async with Client(arguments.endpoints) if arguments.endpoints else Client.from_env() as kv:
            await main(kv)

    try:
        asyncio.run(connected())
    except RecipeError as error:
        sys.exit(f"{type(error).__name__}: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
