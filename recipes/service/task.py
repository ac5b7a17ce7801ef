"""Tasks: functions whose calls go through a queue."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping
from copy import copy
from datetime import timedelta
from functools import partial, update_wrapper
from typing import (
    Any,
    Concatenate,
    Generic,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    overload,
)

from recipes._base.callables import mark_coroutine_function
from recipes._core.handoff import Handoff
from recipes.jobs.queue.job import Job
from recipes.jobs.queue.queue import Queue
from recipes.jobs.schedules.store import ScheduleStore
from recipes.service.deferral import Deferral
from recipes.service.handler_signature import Fenced, HandlerSignature, InvalidPayloadError, Invoke
from recipes.service.task_arguments import SignatureMismatchError, TaskArguments
from recipes.service.task_schedules import AsyncTaskSchedules, TaskSchedules

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F")
C = TypeVar("C", bound=Fenced)
Enqueued = TypeVar("Enqueued")
"""What ``enqueue`` returns: the job id in a blocking service, a coroutine for it in an async one."""


class Task(TaskSchedules[Enqueued], Generic[P, F, Enqueued]):
    """A function declared with ``@svc.task``. Calling it runs the function directly; :meth:`enqueue` queues the call.

    Attributes:
        name: The name of the task and of its queue.
        function: The undecorated function.
    """

    def __init__(
        self,
        function: F,
        signature: HandlerSignature,
        queue: Callable[[], Queue],
        invoke: Invoke,
        submit: Callable[[Callable[[], Awaitable[Any]]], Enqueued],
        name: str,
        deferral: Deferral | None = None,
        *,
        schedules: ScheduleStore,
    ) -> None:
        update_wrapper(self, function, updated=())  # type: ignore[arg-type]
        self.name = name
        self.function = function
        self._arguments = TaskArguments(signature)
        self._queue = queue
        self._schedules = schedules
        self._invoke = invoke
        self._submit = submit
        self._deferral = deferral or Deferral()
        self._options: dict[str, Any] = {"headers": {}}  # so that a custom id does not omit the time

    @property
    def __call__(self) -> F:  # a property, so that type checkers see the function's own signature
        return self.function

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Enqueued:
        """Queue a call and return its job id. Await it in an async service.

        Raises:
            TypeError: The arguments do not match the signature.
            ValueError: An argument does not match its annotation.
            OutcomeUnknownError: The call may have been queued. Repeat it with ``options(id=error.id)``.
        """
        item = self._arguments.encode(args, kwargs)
        return self._submit(lambda: self._queue().put(item, **self._options))

    @overload
    def prepare(self: Task[P, F, str], /, *args: P.args, **kwargs: P.kwargs) -> Handoff: ...

    @overload
    def prepare(
        self: Task[P, F, Coroutine[Any, Any, str]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, Handoff]: ...

    def prepare(self, /, *args: Any, **kwargs: Any) -> object:
        """Return an operation that queues the call as part of a txn or of ``job.ack(then=...)``.

        Await it in an async service. See :meth:`recipes.Queue.prepare_put`.
        """
        item = self._arguments.encode(args, kwargs)
        return self._submit(lambda: self._queue().prepare_put(item, **self._options))

    def options(
        self,
        *,
        delay: float | timedelta | None = None,
        priority: int | None = None,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Self:
        """Return the task with other options: ``remind.options(delay=3600).enqueue(7)``. Omitted ones are kept.

        Args:
            delay: Seconds before the call may run.
            priority: 0 to 999; lower numbers run first. Defaults to 100.
            id: The job id. Nothing is queued while an unfinished or dead-lettered job has the same id.
            headers: String metadata, which the task reads as ``job.headers``.
        """
        task = copy(self)
        given = {"delay": delay, "priority": priority, "id": id, "headers": headers}
        task._options = self._options | {name: value for name, value in given.items() if value is not None}
        return task

    async def _handle(self, job: Job) -> None:
        """Run one job. Invalid arguments use no retries, since a retry on this worker cannot succeed."""
        try:
            await self._invoke(job, partial(self._arguments.decode, job.value))
        except SignatureMismatchError as error:
            await self._deferral.defer_or_reject(self.name, job, f"invalid arguments: {error}")
        except InvalidPayloadError as error:
            await job.reject(f"invalid arguments: {error}")

    def __repr__(self) -> str:
        return f"Task({self.name!r})"


class AsyncTask(AsyncTaskSchedules, Task[P, F, Coroutine[Any, Any, str]]):
    """A task of an async service.

    Frameworks decide by inspection whether to await a callback, and FastAPI would call an unmarked ``enqueue`` on a
    thread and drop its coroutine. The methods are not ``async def``, so that the call captures its arguments.
    """

    @mark_coroutine_function
    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, str]:
        """Queue a call; see :meth:`Task.enqueue`."""
        return super().enqueue(*args, **kwargs)

    @mark_coroutine_function
    def prepare(self, /, *args: Any, **kwargs: Any) -> Any:
        """Return an operation that queues the call; see :meth:`Task.prepare`."""
        return super().prepare(*args, **kwargs)


class TaskDecorator(Protocol[Enqueued]):
    """The type of ``svc.task(...)``: a leading ``Job`` parameter is not an argument of ``enqueue``."""

    @overload
    def __call__(
        self, function: Callable[Concatenate[C, P], R], /
    ) -> Task[P, Callable[Concatenate[C, P], R], Enqueued]: ...

    @overload
    def __call__(self, function: Callable[P, R], /) -> Task[P, Callable[P, R], Enqueued]: ...
