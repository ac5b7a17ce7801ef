"""``@svc.task``: a queue and the loop that consumes it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from datetime import timedelta
from functools import partial
from typing import (
    Any,
    Concatenate,
    Generic,
    ParamSpec,
    TypeVar,
    overload,
)

from recipes._base.arguments import whole_number
from recipes._base.callables import Handler
from recipes.jobs.queue.cancel import CancellationListener
from recipes.jobs.queue.internals import hosted_on
from recipes.jobs.queue.job import QueueItem
from recipes.jobs.queue.prefetch_policy import check_prefetch
from recipes.jobs.queue.queue import Queue
from recipes.jobs.queue.retry_filter import RetryFilter
from recipes.jobs.schedules.store import ScheduleStore
from recipes.service.core import KEEP_DEAD_LETTERS, ServiceCore
from recipes.service.declaration_record import DEFAULT_POOL, Declaration
from recipes.service.handler_signature import HandlerSignature
from recipes.service.task import C, Enqueued, Task, TaskDecorator
from recipes.service.workload import pool_name

P = ParamSpec("P")
R = TypeVar("R")


class TaskDeclarations(ServiceCore, Generic[Enqueued]):
    """Declares background tasks."""

    _task_class: type[Task[Any, Any, Any]] = Task

    def _submit(self, enqueue: Coroutine[Any, Any, str]) -> Enqueued:
        raise NotImplementedError

    @overload
    def task(
        self, function: Callable[Concatenate[C, P], R], /
    ) -> Task[P, Callable[Concatenate[C, P], R], Enqueued]: ...

    @overload
    def task(self, function: Callable[P, R], /) -> Task[P, Callable[P, R], Enqueued]: ...

    @overload
    def task(
        self,
        /,
        *,
        name: str | None = None,
        max_tries: int = 5,
        retry_delay: float | timedelta = 5.0,
        concurrency: int = 1,
        prefetch: int | None = None,
        timeout: float | timedelta | None = None,
        keep: float | timedelta | None = KEEP_DEAD_LETTERS,
        max_items: int | None = None,
        on_dead_letter: Callable[[QueueItem], object] | None = None,
        pool: str = DEFAULT_POOL,
        retry_on: type[Exception] | tuple[type[Exception], ...] | None = None,
    ) -> TaskDecorator[Enqueued]: ...

    def task(
        self,
        function: Callable[..., object] | None = None,
        /,
        *,
        name: str | None = None,
        max_tries: int = 5,
        retry_delay: float | timedelta = 5.0,
        concurrency: int = 1,
        prefetch: int | None = None,
        timeout: float | timedelta | None = None,
        keep: float | timedelta | None = KEEP_DEAD_LETTERS,
        max_items: int | None = None,
        on_dead_letter: Callable[[QueueItem], object] | None = None,
        pool: str = DEFAULT_POOL,
        retry_on: type[Exception] | tuple[type[Exception], ...] | None = None,
    ) -> object:
        """Declare a background task: ``send_receipt.enqueue(7)`` runs it on some instance, at least once.

        Arguments are validated by their annotations at ``enqueue`` and again in the worker. A parameter annotated with
        ``Job`` receives the job; put it first. The function may take ``*args`` and ``**kwargs``.

        A worker whose signature does not match a call defers it, without using an attempt, in case a newer release
        accepts it. It dead-letters such a call once it was enqueued 15 minutes ago.

        Args:
            function: The function, when the decorator is used without parentheses.
            name: The queue's name. Defaults to ``SERVICE.FUNCTION``, so set it before you rename the function.
            max_tries: Attempts before a call is dead-lettered.
            retry_delay: Seconds before the first retry; each further delay is four times as long.
            concurrency: How many calls run concurrently in each process.
            prefetch: How many more calls each process claims in advance. Adaptive by default; see ``Queue.run``.
            timeout: Seconds after which an attempt fails. Defaults to no limit.
            keep: How long dead letters are kept; None keeps them forever.
            max_items: ``enqueue`` raises ``QueueFullError`` above this many unfinished calls. Defaults to no limit.
            on_dead_letter: Called at least once with each dead-lettered call, as a ``QueueItem``.
            pool: Only processes that run this pool run the task; see :meth:`serve`.
            retry_on: The exceptions to retry; any other dead-letters the call immediately. Defaults to all. A timeout
                is a ``TimeoutError``. A call whose worker died is always redelivered.
        """
        if isinstance(function, str):
            raise TypeError(f"@task takes the queue's name as a keyword: write @svc.task(name={function!r})")

        def decorate(function: Callable[..., object]) -> Task[Any, Any, Enqueued]:
            signature = HandlerSignature(function, "task")
            if isinstance(function, staticmethod):  # a Task never binds to an instance anyway
                function = function.__func__
            task_name = self._name_of(function, signature, name)
            create = partial(
                Queue, name=task_name, max_tries=max_tries, retry_delay=retry_delay, keep=keep, max_items=max_items
            )
            queue = self._connection.per_connection(create)
            whole_number("concurrency", concurrency)
            check_prefetch(prefetch)
            Handler(function, timeout)  # validates the timeout now
            hook = self._dead_letter_hook(on_dead_letter, task_name)
            retry_filter = None if retry_on is None else RetryFilter(retry_on)

            def submit(write: Callable[[], Awaitable[Any]]) -> Enqueued:
                self._start_check.note_use()
                return self._submit(self._connection.send(write))

            async def run() -> None:
                hosted = hosted_on(queue(), self._runtime.host)
                async with CancellationListener(self._connection.client, task_name, task._handle) as listener:
                    await hosted.run(
                        listener.handle,
                        concurrency=concurrency,
                        prefetch=prefetch,
                        ttl=self._ttl,
                        drain=self._drain,
                        timeout=timeout,
                        on_dead_letter=hook,
                    )

            invoke = self._invoker(function, signature, "task", task_name)
            schedules = ScheduleStore(self._connection.client, task_name, max_items)
            task: Task[Any, Any, Enqueued] = self._task_class(
                function,
                signature,
                queue,
                invoke,
                submit,
                task_name,
                self._deferral,
                schedules=schedules,
                retry_filter=retry_filter,
            )
            self._runtime.declare(
                Declaration(
                    kind="task",
                    name=task_name,
                    function=function,
                    invoke=invoke,
                    run=run,
                    concurrency=concurrency,
                    pool=pool_name(pool),
                    schedules=schedules,
                )
            )
            return task

        return decorate if function is None else decorate(function)
