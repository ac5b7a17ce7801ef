"""Tells an inbox that a handler has returned its job or message, with a nack, a reject or a release."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property


class ReturnSignal:
    """Signals that a handler has returned its item with a nack, a reject or a release. Any thread may read it.

    It is set at most once, on the item's event loop, even if the item was lost or had timed out by then. A timeout or a
    loss alone does not set it, because the handler does not know of them and still completes its transaction.

    Attributes:
        is_set: Whether the handler has returned the item.
        is_held_back: Whether the handler has returned an earlier message of its batch with the same key. Unless the
            handler acknowledges this message, it is then delivered again too.
    """

    __slots__ = ("_callbacks", "is_held_back", "is_set")

    def __init__(self) -> None:
        self.is_set = False
        self.is_held_back = False
        self._callbacks: list[Callable[[], None]] = []

    def add_callback(self, callback: Callable[[], None]) -> None:
        """Call a function when the signal is set."""
        self._callbacks.append(callback)

    def set(self) -> None:
        """Set the signal, and call each callback once. Only the first call decides what happens to the item."""
        if self.is_set:
            return
        self.is_set = True
        while self._callbacks:
            self._callbacks.pop()()


class Returnable:
    """A job or a delivery, which has a return signal."""

    @property
    def _is_acknowledged(self) -> bool:
        """Whether the handler itself has acknowledged the item."""
        raise NotImplementedError

    @cached_property
    def _return_signal(self) -> ReturnSignal:
        return ReturnSignal()

    def _signal_return(self, *, final: bool = False) -> None:
        """Tell the SQL inbox that the handler has returned the item. This has no effect after an ack.

        Args:
            final: Whether the item was rejected. A batch then does not hold back the later messages with its key.
        """
        if not self._is_acknowledged:
            self._return_signal.set()
