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
        "--endpoints",
        default="127.0.0.1:2379",
        help="comma-separated HOST:PORT list (default: %(default)s)",
    )
    arguments = parser.parse_args()

    async def connected() -> None:
        async with Client(arguments.endpoints) as kv:
            await main(kv)

    try:
        asyncio.run(connected())
    except RecipeError as error:
        sys.exit(f"{type(error).__name__}: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
