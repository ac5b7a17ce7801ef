"""Ends a child that a handler has forked when it leaves the handler, as ``multiprocessing`` does with its own.

The frames below a handler belong to the parent. A child that returned to them would treat ``sys.exit()`` as a failed
job, and then wait forever on a pooled thread, or run its copy of the parent's event loop.
"""

from __future__ import annotations

import os
import sys
import traceback
from contextvars import ContextVar
from types import TracebackType

from recipes.client.forking import after_fork_in_child
from recipes.service.stop_signals import flush_output

_current: ContextVar[ForkBoundary | None] = ContextVar("recipes_fork_boundary", default=None)


class ForkBoundary:
    """A ``with`` block that a child which was forked inside it never leaves.

    Attributes:
        is_in_child: Whether this process is such a child.
    """

    __slots__ = ("is_in_child",)

    def __enter__(self) -> None:
        self.is_in_child = False
        _current.set(self)

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        if not self.is_in_child or isinstance(error, GeneratorExit):  # the latter comes from the garbage collector
            return
        status = 1
        try:
            status = _report(error)
            flush_output()
        finally:
            os._exit(status)


def _report(error: BaseException | None) -> int:
    """Print what the interpreter would print, and return its exit status."""
    if error is None:
        return 0
    if not isinstance(error, SystemExit):
        traceback.print_exception(error)
    elif error.code is None or isinstance(error.code, int):
        return error.code or 0
    else:
        sys.stderr.write(f"{error.code}\n")
    return 1


def _after_fork() -> None:
    if (boundary := _current.get()) is not None:
        boundary.is_in_child = True


after_fork_in_child(_after_fork)
