"""Where a name in an annotation comes from, if only a type checker imports it.

An application may have its own ``Job`` or ``Delivery``, so the name alone does not identify the library's class. The
module's source does.
"""

from __future__ import annotations

import ast
import linecache
import sys
from collections.abc import Mapping
from functools import lru_cache
from importlib.util import resolve_name
from typing import Any

SOURCES_MAX = 32
"""How many parsed modules are cached. A module's declarations follow each other."""


def library_name(dotted: str, namespace: dict[str, Any]) -> str | None:
    """Return the library's dotted name for what a module calls ``dotted``, or None if that is not the library's.

    If the source is unavailable or does not bind the name, the name is taken at face value.
    """
    first, dot, rest = dotted.partition(".")
    source = "".join(linecache.getlines(namespace.get("__file__") or "", namespace))
    origin = _origins(source).get(first)
    if origin is None:
        return dotted
    if origin.startswith("."):
        if not namespace.get("__package__"):
            return None
        origin = resolve_name(origin, namespace["__package__"])
    module, _, name = f"{origin}{dot}{rest}".rpartition(".")
    # The application may re-export the library's class from a module of its own.
    module = getattr(getattr(sys.modules.get(module), name, None), "__module__", module)
    return f"{module}.{name}" if module.partition(".")[0] == "recipes" else None


@lru_cache(maxsize=SOURCES_MAX)
def _origins(source: str) -> Mapping[str, str]:
    """Return the dotted origin of each name that a module imports. That of its own classes is their bare name."""
    try:
        tree = ast.parse(source)
    except SyntaxError:
        # The file has changed since it was imported, and is no longer valid Python.
        return {}
    origins: dict[str, str] = {}
    # `ast.walk` is breadth-first, so `setdefault` keeps the outermost binding of each name.
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            origins.setdefault(node.name, node.name)
        elif isinstance(node, ast.Import):
            for alias in node.names:
                package = alias.name.partition(".")[0]
                origins.setdefault(alias.asname or package, alias.name if alias.asname else package)
        elif isinstance(node, ast.ImportFrom):
            prefix = "." * node.level + (f"{node.module}." if node.module else "")
            for alias in node.names:
                origins.setdefault(alias.asname or alias.name, prefix + alias.name)
    return origins
