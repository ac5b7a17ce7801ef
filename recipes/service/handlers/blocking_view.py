"""The job, delivery, lock or leadership that a plain function gets from an async service.

The object lives on an event loop, so the proxies of :mod:`recipes.sync`, which use the background loop, do not fit.
A plain function may also hand it to async code, as a decorator's wrapper does. So each call decides: a method blocks on
a thread without an event loop, and otherwise returns a coroutine.
"""

from __future__ import annotations

import asyncio
import dis
import inspect
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache, partial
from itertools import pairwise
from types import CodeType
from typing import Any

from recipes._base.arguments import in_seconds
from recipes.client.event_loops.cross_thread import run_blocking, run_on_loop
from recipes.client.event_loops.loop_bypass import running_loop
from recipes.client.session import Session

_TAKE_COROUTINES = ("from_thread", "run_coroutine_threadsafe", "wait_for")
_CONSUME_RESULT = ("POP_", "TO_BOOL", "UNARY_NOT", "RETURN_VALUE")
_PADDING = ("EXTENDED_ARG", "PUSH_NULL")


class BlockingView:
    """Forwards to an object on ``loop``, and passes for it in ``isinstance`` and ``==``."""

    _target: Any
    _target_loop: asyncio.AbstractEventLoop

    def __init__(self, target: object, loop: asyncio.AbstractEventLoop) -> None:
        vars(self).update(_target=target, _target_loop=loop)

    def __getattr__(self, name: str) -> object:
        value = getattr(object.__getattribute__(self, "_target"), name)  # copy() probes an uninitialized object
        if name.startswith("_"):
            return value
        if isinstance(value, asyncio.Event | Session):
            return BlockingView(value, self._target_loop)
        if name == "wait" and isinstance(self._target, asyncio.Event):
            value = partial(_wait, self._target)
        return partial(_call, self._target_loop, value) if inspect.iscoroutinefunction(value) else value

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._target, name, value)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._target)

    async def __aenter__(self) -> object:
        return await self._target.__aenter__()

    async def __aexit__(self, *exception: object) -> object:
        return await self._target.__aexit__(*exception)

    def __bool__(self) -> bool:
        return bool(self._target)

    def __eq__(self, other: object) -> bool:
        return bool(other == self._target)

    def __hash__(self) -> int:
        return hash(self._target)

    def __repr__(self) -> str:
        return repr(self._target)


async def _wait(event: asyncio.Event, timeout: float | timedelta | None = None) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(in_seconds(timeout)):
            await event.wait()
    return event.is_set()


def _call(
    loop: asyncio.AbstractEventLoop,
    method: Callable[..., Coroutine[Any, Any, object]],
    /,
    *args: object,
    **kwargs: object,
) -> object:
    work = method(*args, **kwargs)
    if running_loop() is loop:
        return work
    caller = sys._getframe(1)
    site = (caller.f_code, caller.f_lasti)
    if getattr(method, "func", None) is _wait:
        is_timed = bool(args or kwargs)  # 0.6.0 had no such call
        needs_coroutine = not is_timed and _passes_wait_on(*site)
    else:
        needs_coroutine = _expects_coroutine(*site) or _is_stored_for_runner(*site)
    if running_loop() is not None or needs_coroutine:
        return run_on_loop(work, loop)
    return run_blocking(work, loop)


def _instructions_after(code: CodeType, offset: int) -> list[dis.Instruction]:
    return [one for one in dis.get_instructions(code) if one.offset > offset and one.opname not in _PADDING]


@lru_cache(maxsize=1024)
def _passes_wait_on(code: CodeType, offset: int) -> bool:
    """Return whether the result of the ``wait()`` at a bytecode offset is stored or used as an argument.

    A blocking wait without a timeout has no useful result, so such code wants the coroutine, as up to 0.6.0, and
    probably adds a timeout to it. If the call blocked, that leader would hang for its whole term.
    """
    following = _instructions_after(code, offset)[0]
    is_callback = "wait" not in code.co_names  # as in executor.submit(event.wait)
    return not is_callback and not following.opname.startswith(_CONSUME_RESULT)


@lru_cache(maxsize=1024)
def _expects_coroutine(code: CodeType, offset: int) -> bool:
    """Return whether the call at a bytecode offset is written in the arguments of a function that runs coroutines.

    Up to 0.6.0, ``svc.from_thread(asyncio.wait_for(job.ack(), 5))`` was the way to make such a call.
    """
    # Source positions decide, not the order of instructions: a loop's condition and a finally are compiled twice.
    runners = set()
    calls = []
    here = (0, 0)
    for instruction in dis.get_instructions(code):
        line, end_line, column, end_column = instruction.positions or dis.Positions()
        if line is None or end_line is None or column is None or end_column is None:
            continue
        start = (line, column)  # a call starts where the name of its function does
        if instruction.offset <= offset:
            here = start
        if instruction.argval in _TAKE_COROUTINES:
            runners.add(start)
        elif instruction.opname.startswith("CALL"):
            calls.append((start, (end_line, end_column)))
    return any(start in runners and start < here < end for start, end in calls)


@lru_cache(maxsize=1024)
def _is_stored_for_runner(code: CodeType, offset: int) -> bool:
    """Return whether the call's result is stored in a variable whose next use is as a runner's first argument."""
    instructions = _instructions_after(code, offset)
    if not instructions[0].opname.startswith(("STORE_FAST", "STORE_DEREF")):
        return False
    variable = _operands(instructions[0])[0]
    for previous, instruction in pairwise(instructions):
        if variable in _operands(instruction):
            return previous.argval in _TAKE_COROUTINES
    return False


def _operands(instruction: dis.Instruction) -> tuple[object, ...]:
    """Return an instruction's operands. Since Python 3.13, one may name two variables."""
    return instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
