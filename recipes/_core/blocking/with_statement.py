"""Detects a ``with`` statement that ends without having run its ``__exit__``.

An interrupt can raise as ``__exit__`` begins, before any ``try`` in it is active, so no code in that method can
guarantee the release. But a ``with`` statement looks ``__exit__`` up before it calls ``__enter__``, and holds the only
reference to the result until it ends. :func:`watched` makes that result a new object for each statement, and a weak
reference reports when the statement drops it. This does not depend on the lifetime of the context manager, which may be
shared, or on the garbage collector.

Code that calls ``__enter__`` and ``__exit__`` itself, such as ``ExitStack``, gets the plain methods.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from functools import partial, update_wrapper
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from opcode import opmap
from types import FrameType, MethodType
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

# This is the opcode with which a `with` statement looks up `__exit__`. It is LOAD_SPECIAL since Python 3.14.
_LOOKS_UP_EXIT = opmap.get("BEFORE_WITH", opmap.get("LOAD_SPECIAL"))


class WithStatement:
    """One execution of a ``with`` statement.

    Attributes:
        manager: The context manager.
    """

    __slots__ = ("__weakref__", "_exit", "_held_by_statement", "manager")

    def __init__(self, manager: object, method: Callable[..., object]) -> None:
        self.manager = manager
        self._exit: Callable[..., object] = MethodType(method, manager)
        self._held_by_statement: weakref.ref[Callable[..., object]] | None = None

    def bind(self) -> Callable[..., object]:
        """Return the statement's ``__exit__``."""
        # A partial has no frame, so the traceback of an interrupt does not keep it alive.
        bound = partial(WithStatement._run_exit, self)
        self._held_by_statement = weakref.ref(bound)
        return bound

    def _run_exit(self, *exception: object) -> object:
        return self._exit(*exception)

    def watch(self, leave: Callable[..., object], on_end: Callable[[object], None]) -> None:
        """Make ``leave`` the statement's ``__exit__``, and call ``on_end`` as a finalizer when the statement ends."""
        assert self._held_by_statement is not None
        bound = self._held_by_statement()
        assert bound is not None
        self._exit = leave
        self._held_by_statement = weakref.ref(bound, on_end)

    def unwatch(self) -> None:
        """Do not call ``on_end``. Python would swallow an interrupt that arrives in a finalizer."""
        self._held_by_statement = None


_beginning: weakref.WeakValueDictionary[int, WithStatement] = weakref.WeakValueDictionary()
"""The statements that are about to call ``__enter__``, by the id of their frame. Threads, greenlets and signal handlers
have separate frames."""


class _WatchedExit:
    """The descriptor behind :func:`watched`."""

    def __init__(self, method: Callable[..., object]) -> None:
        self._method = method
        update_wrapper(self, method)

    def __call__(self, *args: object, **kwargs: object) -> object:
        return self._method(*args, **kwargs)

    def __get__(self, manager: object, owner: type | None = None) -> Callable[..., object]:
        if manager is None:
            return self._method
        frame = sys._getframe().f_back
        if frame is None or frame.f_code.co_code[frame.f_lasti] != _LOOKS_UP_EXIT:
            return MethodType(self._method, manager)
        statement = WithStatement(manager, self._method)
        _beginning[id(frame)] = statement
        return statement.bind()


def watched(method: F) -> F:
    """Decorate an ``__exit__`` method, so that ``__enter__`` finds its statement with :func:`calling_statement`."""
    return cast(F, _WatchedExit(method))


def calling_statement(manager: object, depth: int = 1) -> WithStatement | None:
    """Return the statement that is entering ``manager``, or None if ``__enter__`` was called directly.

    Args:
        manager: The context manager.
        depth: The position of its ``__enter__`` on the stack; 1 is the caller of this function.
    """
    statement = _beginning.pop(id(sys._getframe(depth).f_back), None)
    return statement if statement is not None and statement.manager is manager else None


def is_entered_by_dependency() -> bool:
    """Return whether the statement that is being entered is in a generator that a framework resumes at its own time.

    A FastAPI dependency is such a generator. A ``@contextmanager`` in the application's own ``with`` statement is not.
    """
    frame: FrameType | None = sys._getframe()
    has_generator = follows_generator = False
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        is_generator = bool(frame.f_code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR))
        if not is_generator and package not in ("recipes", "contextlib"):
            return follows_generator or (has_generator and package in ("fastapi", "anyio"))
        has_generator |= is_generator
        follows_generator = is_generator
        frame = frame.f_back
    return False
