"""The call of a Django task: finding the task, encoding and checking its arguments, and running it."""

from __future__ import annotations

import json
from functools import partial
from typing import Any

from recipes._core.stop_signal import unless_stopped
from recipes.integrations.django.tasks_api import InvalidTask, base, normalize_json
from recipes.service.handlers.handler_signature import signature_of
from recipes.service.tasks.task_arguments import SignatureMismatchError

# isort: split
# Import these after tasks_api, whose error names the extra to install if Django is missing.
from asgiref.sync import async_to_sync, iscoroutinefunction
from django.utils.module_loading import import_string


def find_task(path: str) -> Any:
    """Import a task. Nothing else can be called through a queue."""
    try:
        task = import_string(path)
    except ImportError as error:
        raise InvalidTask(f"the task {path} cannot be imported: {error}") from error
    if not isinstance(task, base.Task):
        raise InvalidTask(f"{path} is not a task: decorate a module-level function with @task, and keep its name")
    return task


def matching_task(path: str, args: list[Any], kwargs: dict[str, Any]) -> Any:
    """Return a job's task. Raise ``SignatureMismatchError`` if only another release can run the job."""
    try:
        task = find_task(path)
    except InvalidTask as error:
        raise SignatureMismatchError(str(error)) from None
    context = [None] if task.takes_context else []
    _check_signature(task, [*context, *args], kwargs, follow_wrapped=False)
    return task


def call_task(task: Any, args: list[Any], kwargs: dict[str, Any]) -> Any:
    """Call a task on this thread. An async one is cancelled when its attempt is stopped, as in a service.

    Raises:
        SignatureMismatchError: The function below the task's decorators has rejected the arguments. That cannot be
            checked earlier, because a decorator may add or remove some.
    """
    try:
        if iscoroutinefunction(task.func):
            return async_to_sync(unless_stopped)(partial(task.acall, *args, **kwargs))
        return task.call(*args, **kwargs)
    except TypeError as error:
        if str(error).startswith(f"{task.func.__qualname__}() "):
            _check_signature(task, args, kwargs, follow_wrapped=True)
        raise


def _check_signature(task: Any, args: list[Any], kwargs: dict[str, Any], *, follow_wrapped: bool) -> None:
    try:
        signature_of(task.func, follow_wrapped=follow_wrapped).bind(*args, **kwargs)
    except TypeError as error:
        raise SignatureMismatchError(f"{task.module_path}: {error}") from None


def as_json(task: Any, argument: int | str, value: object) -> Any:
    """Return an argument as the task will get it. An error names the task and the argument, unlike the service's."""
    try:
        text = json.dumps(normalize_json(value), allow_nan=False, ensure_ascii=False)
        return json.loads(text.encode(), object_pairs_hook=_without_merged_keys)
    except (TypeError, ValueError) as error:
        kind = TypeError if isinstance(error, TypeError) else ValueError
        raise kind(
            f"task {task.module_path}: the argument {argument!r} cannot be stored as JSON ({error}); "
            "pass plain data, such as a primary key or a string"
        ) from None


def _without_merged_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(mapping := dict(pairs)) < len(pairs):
        raise ValueError("keys such as 1 and '1' would be merged")
    return mapping
