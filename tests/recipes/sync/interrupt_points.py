"""Enumerates the points at which Python runs a signal handler: on entering a function, and after a C call."""

from __future__ import annotations

import dis
import gc
import itertools
import sys
from collections.abc import Callable, Iterator
from types import FrameType

import pytest

ignores_unstarted_coroutines = pytest.mark.filterwarnings("ignore:coroutine .* never awaited")
"""An interrupt may arrive between the creation of a coroutine and its start."""


class Interrupt(BaseException):
    """What a time limit raises."""


def _interrupt() -> None:
    raise Interrupt


def _is_starting(frame: FrameType) -> bool:
    """Return whether a frame is at ``RESUME 0``, the instruction with which its body begins."""
    operation, argument = frame.f_code.co_code[frame.f_lasti : frame.f_lasti + 2]
    return dis.opname[operation] == "RESUME" and argument == 0


class Point:
    """The n-th point of an action.

    Attributes:
        stack: The functions that were running there, innermost first. Empty if the action had fewer points.
    """

    def __init__(self, number: int, handler: Callable[[], object]) -> None:
        self._left = number
        self._handler = handler
        self.stack: list[str] = []

    def run(self, action: Callable[[], object]) -> bool:
        """Run the action with the handler at this point, and return whether an :class:`Interrupt` came out."""
        # Disable garbage collection: cleanup must not depend on it, and a finalizer would shift the interrupt points.
        gc.disable()
        try:
            sys.setprofile(self._profile)
            action()
        except Interrupt:
            return True
        finally:
            sys.setprofile(None)
            gc.enable()
        return False

    def _profile(self, frame: FrameType, event: str, _: object) -> None:
        is_ours = frame.f_globals["__name__"] == __name__
        # Discarding an unfinished generator expression is reported as a call too. No signal is handled there, and an
        # exception would be ignored. From Python 3.13 on, it cannot be distinguished from a resumption.
        may_be_discard = event == "call" and frame.f_code.co_name == "<genexpr>" and not _is_starting(frame)
        if event not in ("call", "c_return") or is_ours or may_be_discard:
            return
        self._left -= 1
        if self._left == 0:
            outer: FrameType | None = frame
            while outer is not None and outer.f_globals["__name__"] != __name__:
                self.stack.append(outer.f_code.co_name)
                outer = outer.f_back
            self._handler()

    def __repr__(self) -> str:
        return " < ".join(self.stack)


def each_point(handler: Callable[[], object] = _interrupt, stride: int = 1) -> Iterator[Point]:
    """Yield points until the action that the caller runs with one has ended before reaching it.

    The first run is not interrupted. It does the lazy imports, which would otherwise shift the later points by an
    amount that depends on the tests before.
    """
    yield Point(0, handler)
    for number in itertools.count(1, stride):
        point = Point(number, handler)
        yield point
        if not point.stack:
            assert number > 20, "the action has too few points"
            # Collect now, so that coroutines that never started emit their warnings here and not in another test.
            gc.collect()
            return
