"""Lets a parent process serve the probes of its forked children, on one port. Only such a parent imports this module.

The parent asks each child through pipes, and a thread of the child responds, even while its event loop is blocked. The
probe results and the metrics have separate pipes, so that a slow scrape does not delay a probe.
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
from recipes._runtime.lifecycle import start_detached
from recipes._runtime.loggers import get_logger
from recipes.client.lease_clock import now
from recipes.service.monitoring import loop_watchdog, metrics
from recipes.service.monitoring.health import BLOCKED, DRAINING, STARTING, Verdicts, verdicts_of
from recipes.service.monitoring.probes import call_on_daemon_thread
from recipes.service.runtime import Runtime

logger = get_logger(__name__)

T = TypeVar("T")

VERDICT_SECONDS = 0.8
"""How long a probe waits for a child. By default, Kubernetes waits one second for the probe."""

METRICS_SECONDS = 5.0
"""How long a scrape waits for a child before it leaves that child out."""

_forking_for: ContextVar[tuple[object, ...]] = ContextVar("recipes_forking_for", default=())
"""The remote functions that the child being forked has to serve. Any other forked child closes the pipes."""


class _RemoteFunction(Generic[T]):
    """A function that the parent calls, and that runs in one child."""

    def __init__(self, function: Callable[[], T]) -> None:
        self._function = function
        self._parents_end, self.childs_end = multiprocessing.Pipe()
        self._call: asyncio.Task[T | Exception | None] | None = None
        self._called_at = 0.0
        register_after_fork(self)

    def after_fork(self) -> None:
        """Close the pipe ends that belong to other processes, so that each side notices when the other exits."""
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
                    self.childs_end.send(self._function())
                except Exception:
                    logger.exception("cannot collect the metrics of this process")
                    self.childs_end.send(RuntimeError("a child process has failed to respond; see its traceback above"))

    @property
    def silent_seconds(self) -> float:
        """How long the child has left the latest request unanswered."""
        return 0.0 if self._call is None or self._call.done() else now() - self._called_at

    async def call(self, seconds: float) -> T | None:
        """Return the result, or None if the child has exited or is too slow. Concurrent callers share one request."""
        if self._call is None or self._call.done():
            self._called_at = now()
            self._call = start_detached(call_on_daemon_thread(self._exchange), log_failure=False)
        call = self._call
        await asyncio.wait({call}, timeout=max(seconds - self.silent_seconds, 0))
        if not call.done():
            return None
        if isinstance(result := call.result(), Exception):
            raise result
        return result

    def _exchange(self) -> T | Exception | None:
        try:
            self._parents_end.send(None)
            result: T | Exception = self._parents_end.recv()
        except (EOFError, OSError):
            return None
        return result


class _Child(NamedTuple):
    verdicts: _RemoteFunction[Verdicts]
    metrics: _RemoteFunction[list[Metric]]

    async def ask(self) -> Verdicts | None:
        """Return the child's liveness and readiness, or None if it has exited."""
        verdicts = await self.verdicts.call(VERDICT_SECONDS)
        if verdicts is not None or not (seconds := self.verdicts.silent_seconds):
            return verdicts
        # The child has not responded. After a long silence, fail both probes: the child is frozen or a call holds the
        # GIL, and an outage of the store causes neither. After a short silence, which may only mean a busy machine,
        # report the child as starting. The instance then stays ready if another child is ready.
        return Verdicts(BLOCKED, BLOCKED) if seconds > loop_watchdog.BLOCKED_SECONDS else Verdicts(not_ready=STARTING)


class ChildProcesses:
    """Reports the health and the metrics of a parent's children. Children forked after its creation record metrics."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._children: dict[int, _Child] = {}
        metrics.begin_recording()

    @contextmanager
    def forking(self, number: int) -> Iterator[None]:
        """Return a context manager within which to fork child ``number``. It replaces any child with that number."""
        child = _Child(_RemoteFunction(lambda: verdicts_of(self._runtime.health())), _RemoteFunction(metrics.collect))
        token = _forking_for.set(child)
        try:
            yield
        finally:
            _forking_for.reset(token)
            for function in child:
                function.childs_end.close()
        self._children[number] = child

    async def verdicts(self) -> Verdicts:
        """Return the combined liveness and readiness of all children."""
        found = await asyncio.gather(*(child.ask() for child in self._children.copy().values()))
        verdicts = combine(filter(None, found))
        # Once the instance has been ready, any child that is forked later replaces an earlier one. Such a child
        # inherits `is_replacement`, which lets it become ready even during an outage of the store.
        self._runtime.is_replacement |= not verdicts.not_ready
        return verdicts

    async def metrics(self) -> list[Metric]:
        """Return the metrics of the running children, each with its number as a label."""
        children = self._children.copy()
        found = await asyncio.gather(*(child.metrics.call(METRICS_SECONDS) for child in children.values()))
        return metrics.merge({number: families or [] for number, families in zip(children, found, strict=True)})


def combine(children: Iterable[Verdicts]) -> Verdicts:
    """Fail a probe if any child fails it, but ignore starting or stopping children while another child serves.

    >>> combine([Verdicts(), Verdicts(not_ready=STARTING)]).not_ready, combine([]).not_ready
    ('', 'starting')
    """
    children = list(children)
    not_live = next((child.not_live for child in children if child.not_live), "")
    reasons = [child.not_ready for child in children]
    faults = [reason for reason in reasons if reason not in ("", STARTING, DRAINING)]
    if faults:
        return Verdicts(not_live, faults[0])
    # `min` picks the empty string, which means ready, if any child is ready.
    return Verdicts(not_live, min(reasons, default=STARTING))
