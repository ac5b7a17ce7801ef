"""Tasks: functions whose calls go through a queue.

A queue item is a JSON object of the call's arguments by name, so ``kvctl queue push`` can enqueue a call too. Defaults
are not stored: the worker applies its own. ``bytes`` are stored as base64.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from copy import copy
from datetime import timedelta
from functools import partial, update_wrapper
from typing import (
    Annotated,
    Any,
    Concatenate,
    Generic,
    NewType,
    NotRequired,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    overload,
)

from recipes._base.callables import mark_coroutine_function
from recipes._base.serialization import validation_summary, write_verified
from recipes._core.handoff import Handoff
from recipes.jobs.queue.job import Job
from recipes.jobs.queue.queue import Queue
from recipes.service.handler_signature import Fenced, HandlerSignature, InvalidPayloadError, Invoke

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F")
C = TypeVar("C", bound=Fenced)
Enqueued = TypeVar("Enqueued")
"""What ``enqueue`` returns: the job id in a blocking service, a coroutine for it in an async one."""


class TaskArguments:
    """Validates and serializes the arguments of a task by their annotations.

    Raises:
        TypeError: A parameter cannot be stored as JSON.
    """

    def __init__(self, signature: HandlerSignature) -> None:
        import pydantic
        from typing_extensions import TypedDict

        self._signature = signature
        fields: dict[str, Any] = {}
        for one in signature.arguments():
            annotation = Any if one.annotation is one.empty else one.annotation
            if isinstance(one.default, pydantic.fields.FieldInfo):  # the function cannot apply such a default itself
                fields[one.name] = Annotated[annotation, one.default]
            else:
                fields[one.name] = annotation if one.default is one.empty else NotRequired[annotation]
        # A NewType, because an adapter for a TypedDict takes no configuration.
        schema = NewType("schema", TypedDict("Arguments", fields))  # type: ignore[misc]
        config = pydantic.ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
        try:
            self._adapter: pydantic.TypeAdapter[dict[str, Any]] = pydantic.TypeAdapter(schema, config=config)
        except pydantic.PydanticSchemaGenerationError as error:
            raise TypeError(
                f"{signature.label}: a parameter cannot be stored as JSON; pass an id, a dataclass or a pydantic model"
            ) from error

    def encode(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> bytes:
        """Return the queue item of a call.

        Raises:
            TypeError: The arguments do not match the signature.
            ValueError: An argument does not match its annotation, or would be read back changed.
        """
        label = self._signature.label
        try:
            values = self._adapter.validate_python(self._signature.public.bind(*args, **kwargs).arguments)
            values |= {name: list(value) for name, value in values.items() if isinstance(value, Iterator)}
        except TypeError as error:
            raise TypeError(f"{label}: {error}") from None
        except ValueError as error:
            raise ValueError(f"{label}: invalid arguments: {validation_summary(error)}") from None
        return write_verified(values, self._adapter, label)

    def decode(self, item: bytes) -> dict[str, Any]:
        """Return the arguments in a queue item.

        Raises:
            InvalidPayloadError: They do not match the signature.
        """
        try:
            values = self._adapter.validate_json(item)
        except ValueError as error:
            raise InvalidPayloadError(validation_summary(error)) from None
        if unknown := json.loads(item).keys() - values.keys():  # extra="forbid" would apply to nested values too
            raise InvalidPayloadError(f"{', '.join(sorted(unknown))}: no such parameter")
        return values


class Task(Generic[P, F, Enqueued]):
    """A function declared with ``@svc.task``. Calling it runs the function directly; :meth:`enqueue` queues the call.

    Attributes:
        name: The name of the task and of its queue.
        function: The undecorated function.
    """

    def __init__(
        self,
        function: F,
        signature: HandlerSignature,
        invoke: Invoke,
        submit: Callable[[Callable[[Queue], Awaitable[Any]]], Enqueued],
        name: str,
    ) -> None:
        update_wrapper(self, function, updated=())  # type: ignore[arg-type]
        self.name = name
        self.function = function
        self._arguments = TaskArguments(signature)
        self._invoke = invoke
        self._submit = submit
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
        return self._submit(lambda queue: queue.put(item, **self._options))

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
        return self._submit(lambda queue: queue.prepare_put(item, **self._options))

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
        """Run one job. Invalid arguments are dead-lettered immediately, since a retry cannot succeed."""
        try:
            await self._invoke(job, partial(self._arguments.decode, job.value))
        except InvalidPayloadError as error:
            await job.reject(f"invalid arguments: {error}")

    def __repr__(self) -> str:
        return f"Task({self.name!r})"


class AsyncTask(Task[P, F, Coroutine[Any, Any, str]]):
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
