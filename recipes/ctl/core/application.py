"""Helpers for the recipe commands: an application-level client, and table output.

These commands call the recipes themselves, so they behave exactly as applications do.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TypeVar

import orjson

from kvserver.system.textfile import readable
from recipes.client.client import Client, client_for
from recipes.client.types import Json
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.errors import RecipeError

T = TypeVar("T")
Record = dict[str, Json]

_SURROGATES = re.compile("[\ud800-\udfff]+")


def connected(invocation: Invocation, work: Callable[[Client], Coroutine[None, None, T]]) -> T:
    """Run ``work(client)`` with a client configured from the flags.

    Raises:
        CommandError: ``work`` failed.
    """
    invocation.printer()
    config = invocation.settings().channel_config()
    flags = invocation.flags

    async def run() -> T:
        async with client_for(config, flags.text("namespace") if flags.has("namespace") else "") as client:
            return await work(client)

    try:
        return asyncio.run(run())
    except (RecipeError, LookupError) as error:
        raise CommandError(EXIT_ERROR, str(error.args[0] if isinstance(error, LookupError) else error)) from None
    except UnicodeEncodeError:
        # Re-raise this subclass of ValueError so that the next clause does not catch it. `dispatch` reports it with a
        # better message.
        raise
    except ValueError as error:
        raise bad_args(str(error)) from None


def show(
    invocation: Invocation,
    records: Sequence[Mapping[str, Json]],
    columns: Sequence[str],
    headings: Mapping[str, str] | None = None,
) -> None:
    """Print records as JSON, a table or aligned columns. The last two escape unprintable characters.

    Args:
        invocation: Selects the output format.
        records: One record per row.
        columns: The fields to show, in order. JSON output includes all fields.
        headings: Clearer names for some columns. Only a terminal gets them, because scripts may rely on the old ones.

    Raises:
        CommandError: The output format does not support records.
    """
    printer = invocation.printer()
    if printer.name == "json":
        print_json(invocation, records)
        return
    lines = [[readable(_cell(record[column])) for column in columns] for record in records]
    if headings and invocation.stdout.isatty():
        columns = [headings.get(column, column) for column in columns]
    if printer.name == "table":
        from recipes.ctl.core.printers.table import TablePrinter

        assert isinstance(printer, TablePrinter)
        printer.table(list(columns), lines)
        return
    if printer.name != "simple":
        raise printer.unsupported()
    rows = [[column.upper() for column in columns], *lines]
    widths = [max(map(len, cells)) for cells in zip(*rows, strict=True)]
    for row in rows:
        invocation.line("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


def is_table_on_terminal(invocation: Invocation) -> bool:
    """Return whether a person reads the output, so that it need not keep the words on which scripts rely."""
    return invocation.stdout.isatty() and invocation.printer().name != "json"


def print_json(invocation: Invocation, value: object) -> None:
    r"""Print a line of JSON. JSON strings must be Unicode, so invalid UTF-8 bytes are escaped, as in ``\xff``."""
    invocation.line(orjson.dumps(_unicode(value)))


def print_outcome(invocation: Invocation, text: str, fields: Mapping[str, object]) -> None:
    """Print what a command has done: ``fields`` in the JSON format, and ``text`` in any other."""
    if invocation.printer().name == "json":
        print_json(invocation, fields)
    else:
        invocation.line(text)


def one_name(invocation: Invocation, what: str) -> str | None:
    """Return the only argument, or None if there is none.

    Raises:
        CommandError: There is more than one argument.
    """
    command = invocation.command
    words = invocation.words
    if len(words) > 1:
        problem = f"{command.name} takes at most one {what}, got {len(words)}"
        if command.children:
            problem += f": {command.unknown(words[0]).rstrip()}"
        raise bad_args(*problem.split("\n"))
    return invocation.words[0] if invocation.words else None


def _unicode(value: object) -> object:
    if isinstance(value, str):
        return _SURROGATES.sub(lambda found: readable(found[0]), value)
    if isinstance(value, Mapping):
        return {_unicode(name): _unicode(inner) for name, inner in value.items()}
    return list(map(_unicode, value)) if isinstance(value, list | tuple) else value


def _cell(value: Json) -> str:
    if value is None:
        return "-"
    if isinstance(value, dict):
        return " ".join(f"{name}={inner}" for name, inner in value.items()) or "-"
    if isinstance(value, list):
        return " ".join(map(str, value)) or "-"
    return str(value) or "-"
