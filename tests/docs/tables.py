"""The reference of flags, commands and limits, made from their declarations."""

from __future__ import annotations

import ast
import importlib
import inspect
import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from types import ModuleType

import kvserver.limits
import recipes
from kvserver.cli import help_text
from recipes.ctl.core.commands import Command
from recipes.ctl.tree import build
from tests.docs.api import escaped, markdown, table

FLAG = re.compile(r"^  (--\S+) '(.*)'\n((?:    .*\n?)+)", re.MULTILINE)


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


def _amount(name: str, value: float) -> str:
    for unit, size in (("MiB", 2**20), ("KiB", 2**10)):
        if "BYTES" in name and value >= size:
            return f"{value / size:g} {unit}"
    return f"{value:,f}".rstrip("0").rstrip(".")


def _constants(module: ModuleType) -> Iterator[tuple[str, str, str]]:
    """Yield name, value and reason of each number; neighbouring lines share the docstring below them."""
    names: list[str] = []
    for node, after in itertools.pairwise([*ast.parse(inspect.getsource(module)).body, None]):
        if not isinstance(node, ast.Assign):
            continue
        names += re.findall(r"\b[A-Z][A-Z0-9_]+\b", ast.unparse(node.targets[0]))
        if isinstance(after, ast.Assign) and after.lineno == node.end_lineno + 1:
            continue
        documented = isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant)
        for name in names:
            if type(value := getattr(module, name, None)) in (int, float):
                yield f"`{name}`", _amount(name, value), markdown(after.value.value, {}) if documented else ""
        names = []


def limits() -> Iterator[str]:
    """Yield all bounds of the server, and the library's constants whose names say that they are bounds."""
    yield "## Server"
    yield table(["in `kvserver.limits`", "value", "what, and why"], _constants(kvserver.limits))
    rows = []
    package = Path(recipes.__file__).parent
    for file in sorted(package.rglob("*.py")):
        if re.search(r"(?m)^[A-Z_]+_(MAX|MIN)\w* = ", file.read_text()):
            module = ".".join(file.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
            found = _constants(importlib.import_module(module))
            rows += [(f"{name} in `{module}`", *rest) for name, *rest in found if re.search("_MAX|_MIN", name)]
    yield "## Library, kvctl and console"
    yield table(["name", "value", "what, and why"], rows)
