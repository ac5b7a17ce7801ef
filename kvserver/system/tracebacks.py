"""Tracebacks for logs. An exception's text often quotes user input, which must not look like a record of its own."""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Iterable
from functools import partial
from traceback import TracebackException

from kvserver.system.textfile import readable

_UNINDENTED_LINE = re.compile(r"\n(?=\S)")


def format_traceback(error: BaseException) -> str:
    r"""Return the standard traceback, with each exception's text and notes escaped so that they take one line.

    >>> format_traceback(ValueError("order-7\nINFO paid"))
    'ValueError: order-7\\nINFO paid'
    """
    summary = TracebackException.from_exception(error, compact=True)
    _escape_texts(summary)
    return "\n".join(_escape_part(part.removesuffix("\n")) for part in summary.format())


def _escape_texts(summary: TracebackException) -> None:
    """Escape a whole chain in advance, because ``format`` splits notes and the texts in a group into lines."""
    waiting = [summary]
    while waiting:
        one = waiting.pop()
        if isinstance(one.__notes__, list):
            one.__notes__ = [readable(note) if isinstance(note, str) else note for note in one.__notes__]
        one.format_exception_only = partial(_escaped_lines, one.format_exception_only)  # type: ignore[method-assign]
        waiting += [linked for linked in (one.__cause__, one.__context__, *(one.exceptions or ())) if linked]


def _escaped_lines(format_lines: Callable[..., Iterable[str]], **options: object) -> Generator[str, None, None]:
    for line in format_lines(**options):
        yield readable(line.removesuffix("\n")) + "\n"


def _escape_part(part: str) -> str:
    # A part that starts with a newline is Python's fixed sentence between chained exceptions, and needs no escaping.
    if part.startswith("\n"):
        return part
    # An indented part is a stack frame or a member of an exception group. Python indents every line of such a part. So
    # a newline that is not followed by indentation comes from a message, and is escaped.
    if part.startswith(" "):
        return _UNINDENTED_LINE.sub(r"\\n", readable(part, keep="\n\t"))
    return readable(part)
