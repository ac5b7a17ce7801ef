"""Copies the docstrings of the async ``Service`` to the blocking one, whose code is written by hand.

The text has to be in the source file, because that is where an editor reads it.
"""

from __future__ import annotations

import ast
import re

from tests.tools.proxies.sources import ROOT, Function
from tests.tools.proxies.wording import docstring_literal

_BLOCKING = [
    (r"\basync with svc\b", "with svc"),
    (r"Use ``with`` in a plain function, and ``async with`` in an async one\.\s+", ""),
    (r"\btask or thread\b", "thread"),
    (r"An async block is cancelled first, while a blocking(\s+)one runs", r"Before this is raised, the block\1runs"),
    (r"(?s)On an event loop, such a view .*? On any other thread, this method", "Such a call"),
    (r"\bfor that listing\b", "for the first listing"),
    (r"\bin the background (until you call :meth:`stop`)", r"on background threads \1 or the process exits"),
    (r"\bthe main function of a worker needs\b", "a Django management command needs in its ``handle``"),
    (r"\bthread or task\b", "thread"),
]
"""The rules for the proxies do not fit here, because in a service a "task" is usually not an asyncio task."""


def _methods(source: str) -> dict[str, Function]:
    """Return the public methods and properties of the class ``Service``."""
    (service,) = (node for node in ast.parse(source).body if isinstance(node, ast.ClassDef) and node.name == "Service")
    return {node.name: node for node in service.body if isinstance(node, Function) and not node.name.startswith("_")}


def with_docstrings(source: str) -> str:
    """Return the source of the blocking ``Service`` with the current docstring of each method."""
    originals = _methods((ROOT / "recipes" / "service" / "service.py").read_text())
    lines = source.splitlines(keepends=True)
    for name, method in reversed(_methods(source).items()):
        # The async docstring of `client` is about event loops, so the blocking method keeps its own.
        if name == "client":
            continue
        text = ast.get_docstring(originals[name]) or ""
        for pattern, replacement in _BLOCKING:
            text = re.sub(pattern, replacement, text)
        first = method.body[0]
        end = first.lineno - 1 if ast.get_docstring(method) is None else first.end_lineno
        lines[first.lineno - 1 : end] = [docstring_literal(text, depth=2)]
    return "".join(lines)
