"""The reference of flags, commands and limits, made from their declarations."""

from __future__ import annotations

import pkgutil
import re
from collections.abc import Iterable, Iterator, Sequence

from kvserver.cli import help_text
from recipes.ctl.core.commands import Command
from recipes.ctl.tree import build
from tests.docs.api import escaped, table

FLAG = re.compile(r"^  (--\S+) '(.*)'\n((?:    .*\n?)+)", re.MULTILINE)
UNITS = {"BYTES": {"MiB": 2**20, "KiB": 2**10, "bytes": 1}, "SECONDS": {"days": 86_400, "hours": 3600, "seconds": 1}}


def _flag_table(flags: Iterable[Sequence[str]]) -> str:
    rows = [(f"`{name}`", f"`{default}`" if default else "", escaped(text)) for name, default, text in flags]
    return table(["flag", "default", "meaning"], rows)


def flags() -> Iterator[str]:
    """Yield the sections of ``kvserver --help``, with the flags as tables."""
    for title, body in re.findall(r"^(\S.*):\n((?:(?: .*)?\n)+)", help_text(), re.MULTILINE):
        yield f"## {title}"
        yield _flag_table(FLAG.findall(body)) if FLAG.match(body) else "```\n" + body.strip("\n") + "\n```"


def commands(command: Command | None = None) -> Iterator[str]:
    """Yield the commands of ``kvctl`` with their flags."""
    command = command or build()
    yield f"## {command.path}"
    yield f"`{command.use_line}`"
    yield escaped(command.short)
    if own := [flag for flag in command.local_flags() if flag.name != "help"]:
        names = [f"--{flag.name}" + (f", -{flag.short}" if flag.short else "") for flag in own]
        yield _flag_table((name, flag.default_text(), flag.usage) for name, flag in zip(names, own, strict=True))
    for child in command.children:
        yield from commands(child)


def amount(name: str) -> str:
    """Return the value of a constant, given by its dotted name, in the largest unit that gives a round number."""
    value = pkgutil.resolve_name(name)
    units = next((units for word, units in UNITS.items() if word in name), {"": 1})
    unit, size = next((unit, size) for unit, size in units.items() if value >= size and value * 2 % size == 0)
    return f"{value / size:,.12g} {unit.removesuffix('s') if value == size else unit}".strip()
