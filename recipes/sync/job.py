"""The blocking proxies of :mod:`recipes.queue.job`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast, overload

from recipes._base.models import Model
from recipes.queue import job as source
from recipes.sync.bridge import call, enter, leave, run
from recipes.sync.holding import Held
from recipes.sync.serializing import serialized_operations

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import timedelta
    from types import TracebackType
    from typing import Self

    from recipes.client.txn import Operation
    from recipes.client.types import Json
    from recipes.errors import SessionLostError
    from recipes.queue.job import QueueItem


class Job(Held):
    """An item that a consumer has; made by :class:`~recipes.queue.consumer.Consumer`.

    ``with job:`` acknowledges the item at the end of the body. After an exception the item is tried again a while
    later, or becomes a dead letter, and the exception goes on. A body that is cancelled gives the item back, and the
    try does not count. When the job is lost the body is cancelled.

    Attributes:
        item: What was put, and which try this is.
    """

    _inner: source.Job

    @property
    def item(self) -> QueueItem:
        """What was put, and which try this is."""
        return self._inner.item

    @property
    def id(self) -> str:
        """The item's id; the same at every try."""
        return self._inner.id

    @property
    def value(self) -> bytes:
        """What was put."""
        return self._inner.value

    @property
    def text(self) -> str:
        """What was put, as UTF-8 text."""
        return self._inner.text

    @overload
    def json(self) -> Json: ...

    @overload
    def json(self, model: type[Model]) -> Model: ...

    def json(self, model: type[Model] | None = None) -> Json | Model:
        """Return what was put, parsed as JSON.

        Args:
            model: A pydantic model or a dataclass, to get one of these instead of dicts and lists.

        Raises:
            ValueError: the value is no JSON, or does not fit the model.
        """
        return cast("Json | Model", cast("Callable[..., object]", self._inner.json)(model))

    @property
    def tries(self) -> int:
        """Which try this is, from 1."""
        return self._inner.tries

    def ack(self, then: Sequence[Operation] = ()) -> int:
        """Acknowledge the item: the work is done, and the item leaves the queue, also if the caller is cancelled.

        Args:
            then: What else to write in the same txn, such as the result. It is written if and only if this consumer
                still had the job, so exactly once. If it cannot be written, the attempt has failed: the item is retried
                or dead-lettered, and the error is raised.

        Returns:
            The revision at which the item left the queue.

        Raises:
            SessionLostError: the job was lost; another consumer has the item or will get it.
            OutcomeUnknownError: the session ended before it was known whether the item was acknowledged.
            NotHeldError: the job was acknowledged or given back already.
        """
        return run(self._inner.ack(serialized_operations(then)))

    def nack(self, error: str = "", *, delay: float | timedelta = 0) -> None:
        """Give the item back after a failure: it is tried again by whoever comes first, or is a dead letter after its
        last try.

        Args:
            error: What went wrong, for people who look.
            delay: Seconds before the item is tried again.

        Raises:
            SessionLostError: the job was lost; likewise the others of :meth:`ack`.
        """
        run(self._inner.nack(error, delay=delay))

    def reject(self, error: str = "") -> None:
        """Make the item a dead letter at once, since another try would not help.

        Args:
            error: What is wrong with it, for people who look.

        Raises:
            SessionLostError: the job was lost; likewise the others of :meth:`ack`.
        """
        run(self._inner.reject(error))

    def release(self) -> None:
        """Give the item back as if it had never been handed out: the try does not count.

        Raises:
            SessionLostError: the job was lost; likewise the others of :meth:`ack`.
        """
        run(self._inner.release())

    def lost_error(self) -> SessionLostError:
        """Return an error that says that the job was lost, and why."""
        return call(self._inner.lost_error)

    def __enter__(self) -> Self:
        return cast("Self", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)
