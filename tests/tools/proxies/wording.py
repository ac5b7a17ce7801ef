"""Rewrites docstrings for the blocking API."""

from __future__ import annotations

import ast
import re
import textwrap

from tests.tools.proxies.sources import Function

_BLOCKING: list[tuple[str, str]] = [
    (r" An ``async def`` listener runs as a task\.", ""),
    (r", and cancels the body if the(\s+)partition is lost", r", and then raises if the\1partition was lost"),
    (r"\basync with\b", "with"),
    (r"\basync for\b", "for"),
    (r"\basync def\b", "def"),
    (r"\bawait ", ""),
    (r"\b([Aa])n ``async`` function", r"\1 function"),
    (r"\basynchronous context manager\b", "context manager"),
    (r"\basync context manager\b", "context manager"),
    (r"\b([Aa])n async iterator\b", r"\1n iterator"),
    (r"\bStopAsyncIteration\b", "StopIteration"),
    (r"\btasks\b", "threads"),
    (r"\btask\b", "thread"),
    (r" on the loop\b", ""),
    (r'``"cancel"`` cancels it and raises', '``"cancel"`` makes its exit raise'),
    (r"On loss the body is cancelled and (.*) raised", r"On loss \1 is raised at the end of the body"),
]


def documentation(node: Function | ast.ClassDef, depth: int) -> str:
    """Return a docstring rewritten for the blocking API."""
    text = ast.get_docstring(node) or ""
    for pattern, replacement in _BLOCKING:
        text = re.sub(pattern, replacement, text)
    return docstring_literal(text, depth)


def docstring_literal(text: str, depth: int) -> str:
    """Return the source lines of a docstring at an indentation level."""
    if not text:
        return ""
    indent = "    " * depth
    lines = [f"{indent}{line}" if line else "" for line in text.split("\n")]
    quote = 'r"""' if "\\" in text else '"""'
    closing = f'\n{indent}"""' if len(lines) > 1 else '"""'
    return f"{indent}{quote}{lines[0].strip()}{''.join(chr(10) + line for line in lines[1:])}{closing}\n"


def attribute_text(node: ast.ClassDef, name: str) -> str:
    """Return an attribute's entry in its class's docstring, formatted as a property docstring."""
    text = ast.get_docstring(node) or ""
    found = re.search(rf"^    {name}: (.+(?:\n {{8,}}.+)*)", text, re.MULTILINE)
    if found is None:
        return ""
    words = " ".join(line.strip() for line in found[1].split("\n"))
    first, _, rest = words.partition(". ")
    if not rest:
        return f'        """{words}"""\n'
    more = textwrap.fill(rest, 120, initial_indent=" " * 8, subsequent_indent=" " * 8)
    return f'        """{first}.\n\n{more}\n        """\n'
