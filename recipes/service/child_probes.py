"""Lets a parent process serve the probes of its forked children, on one port.

The parent asks each child through pipes, and a thread of the child responds, even while its event loop is blocked. The
verdicts and the metrics have separate pipes, so that a slow scrape does not delay a probe.
"""

from __future__ import annotations

import asyncio
import multiprocessing
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Generic, NamedTuple, TypeVar

from prometheus_client import Metric

from recipes._runtime.event_loops.concurrency import start_os_thread
from recipes._runtime.event_loops.forking import after_fork_hooks, register_after_fork
from recipes._runtime.loggers import get_logger
from recipes.service import metrics
from recipes.service.health import DRAINING, STARTING, Health, Verdicts, verdicts_of
from recipes.service.probes import call_on_daemon_thread

logger = get_logger(__name__)

T = TypeVar("T")

_forking_for: ContextVar[tuple[object, ...]] = ContextVar("recipes_forking_for", default=())
"""The functions that the child of the current fork serves. Any other fork only closes the pipes."""


class _RemoteFunction(Generic[T]):
    """A function that the parent calls, and that runs in one child."""

    def __init__(self, function: Callable[[], T]) -> None:
        self._function = function
        self._parents_end, self.childs_end = multiprocessing.Pipe()
        self._turn = asyncio.Lock()
        register_after_fork(self)

    def after_fork(self) -> None:
        """Close the ends that belong to other processes, so that each side notices the exit of the other."""
        self._parents_end.close()
        if self in _forking_for.get():
            after_fork_hooks(self._start_responding)
        else:
            self.childs_end.close()

    def _start_responding(self) -> None:
        _forking_for.set(())
        start_os_thread(self._respond, "recipes-probes", daemon=True)

    def _respond(self) -> None:
        # These errors mean that the parent has exited.
        with suppress(EOFError, OSError):
            while True:
                self.childs_end.recv()
                try:
                    result = self._function()
                except Exception:
                    logger.exception("cannot collect the metrics of this process")
                    result = None
                self.childs_end.send(result)

    async def call(self) -> T | None:
        """Return the result, or None if the function has failed or the child has exited."""
        async with self._turn:
            return await call_on_daemon_thread(self._exchange)

    def _exchange(self) -> T | None:
        try:
            self._parents_end.send(None)
            result: T | None = self._parents_end.recv()
        except (EOFError, OSError):
            return None
        return result


class _Child(NamedTuple):
    verdicts: _RemoteFunction[Verdicts]
    metrics: _RemoteFunction[list[Metric]]


class ChildProcesses:
    """The subject of a parent's probes. Creating the object makes the children record their metrics."""

    def __init__(self, health: Callable[[], Health]) -> None:
        self._health = health
        self._children: dict[int, _Child] = {}
        metrics.begin_recording()

    @contextmanager
    def forking(self, number: int) -> Iterator[None]:
        """Return a block in which the caller forks a child. It replaces an earlier child with the same number."""
        child = _Child(_RemoteFunction(lambda: verdicts_of(self._health())), _RemoteFunction(metrics.collect))
        token = _forking_for.set(child)
        try:
            yield
        finally:
            _forking_for.reset(token)
            for function in child:
                function.childs_end.close()
        self._children[number] = child

    async def verdicts(self) -> Verdicts:
        """Return the verdicts on all children together."""
        found = await asyncio.gather(*(child.verdicts.call() for child in self._children.copy().values()))
        return combine(filter(None, found))

    async def metrics(self) -> list[Metric]:
        """Return the metrics of the running children, each with its number as a label."""
        children = self._children.copy()
        found = await asyncio.gather(*(child.metrics.call() for child in children.values()))
        return metrics.merge({number: families or [] for number, families in zip(children, found, strict=True)})


def combine(children: Iterable[Verdicts]) -> Verdicts:
    """Fail a probe if any child fails it, but ignore a child that starts or stops beside one that serves.

    >>> combine([Verdicts(), Verdicts(not_ready=STARTING)]).not_ready, combine([]).not_ready
    ('', 'starting')
    """
    children = list(children)
    not_live = next((child.not_live for child in children if child.not_live), "")
    reasons = [child.not_ready for child in children]
    faults = [reason for reason in reasons if reason not in ("", STARTING, DRAINING)]
    if faults:
        return Verdicts(not_live, faults[0])
    # The empty string of a child that is ready sorts first.
    return Verdicts(not_live, min(reasons, default=STARTING))
