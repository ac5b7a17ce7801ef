"""The blocking proxies of :mod:`recipes.subscriber`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import subscriber as source
from recipes.sync.bridge import Stream, advance, call, enter, run, telling
from recipes.sync.lifecycle import Reader

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta
    from typing import Self

    from recipes.subscriber import Message, Resync


class Subscriber(Reader):
    """Messages in order, one at a time; made by ``Topic.subscribe``. Outages are waited out.

    Read :meth:`messages`. The subscriber itself is an iterator too, of messages and of a :class:`Resync` where
    some were lost, for loops that want to act on that in their place.

    Attributes:
        offset: The offset up to which everything was handed out: what to remember for ``after=``. While several
            messages share an offset it moves with the last of them.
        last_gap: Where messages were lost the last time; None if that never happened.

    ::

        with topic.subscribe(after=remembered) as subscriber:
            for message in subscriber.messages():
                print(message.offset, message.text)
    """

    _inner: source.Subscriber

    @property
    def offset(self) -> int:
        """The offset up to which everything was handed out: what to remember for ``after=``.

        While several messages share an offset it moves with the last of them.
        """
        return self._inner.offset

    @property
    def last_gap(self) -> Resync | None:
        """Where messages were lost the last time; None if that never happened."""
        return self._inner.last_gap

    @property
    def position(self) -> int:
        """The revision up to which everything was handed out, whether or not anything was published there."""
        return call(lambda: self._inner.position)

    def messages(self, *, on_gap: Callable[[Resync], object] | None = None) -> Stream[Message]:
        """Yield messages and nothing else. Where some were lost, that is logged, and ``last_gap`` says it.

        Args:
            on_gap: Called with a :class:`Resync` before the first message after a gap.
        """
        return Stream(self._inner.messages(on_gap=None if on_gap is None else telling(on_gap)))

    def next(self, timeout: float | timedelta | None = None) -> Message | Resync:
        """Return the next message, or a :class:`Resync` where some were lost.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: there was none in time; the subscription goes on.
            ForkedError: the subscription was opened before the fork.
        """
        return run(self._inner.next(timeout))

    def __next__(self) -> Message | Resync:
        return advance(self._inner)

    def close(self) -> None:
        """End the subscription; a reader sees its end. May be called again."""
        call(self._inner.close)

    def __enter__(self) -> Self:
        return cast("Self", self._wrap(enter(self._inner)))
