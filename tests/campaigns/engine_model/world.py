"""Virtual time, and the processes, event loops and threads that run in it.

One queue orders the callbacks of all loops. Threads are real, but only one runs at a time, and only while the scheduler
waits for it, so a seed determines the whole run.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import queue
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from random import Random
from typing import Any

EPOCH = 1_800_000_000.0
"""The wall clock at the start of a run."""

CALLBACK_SECONDS = 5e-6
"""What a callback costs, so that time also passes in a busy loop."""

CALLBACKS_MAX = 3_000_000
"""A hundred times what a run needs."""


class LivelockError(Exception):
    """Callbacks keep scheduling each other."""


class World:
    """The scheduler.

    Attributes:
        now: Seconds since the start.
        process: The process whose code is running.
        errors: What no task or callback has handled.
    """

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.now = 0.0
        self.errors: list[str] = []
        self.on_switch: Callable[[Process, Process], None] = lambda old, new: None
        self.callbacks = 0
        self.ready: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._numbers = itertools.count()
        # Keep the callbacks of dead processes referenced, because freeing them would run those processes' finalizers.
        self._never_run: list[asyncio.Handle] = []
        self.process = Process(self, "scheduler")

    def add_timer(self, timer: asyncio.TimerHandle) -> None:
        heapq.heappush(self._timers, (timer.when(), next(self._numbers), timer))

    def thread_switch_seconds(self) -> float:
        """Return how long a woken thread waits for a core."""
        return self.rng.uniform(0, 0.02 if self.rng.random() < 0.05 else 0.0005)

    def run(self, main: asyncio.Future[None]) -> None:
        """Run until ``main`` is done.

        Raises:
            LivelockError: It took too many callbacks.
        """
        ready = self.ready
        timers = self._timers
        loop = None
        while not main.done():
            if not ready:
                self.now = max(self.now, timers[0][0])
            while timers and timers[0][0] <= self.now:
                ready.append(heapq.heappop(timers)[2])
            handle = ready.popleft()
            if handle.cancelled():
                continue
            if not handle._loop.process.is_alive:
                self._never_run.append(handle)
                continue
            if handle._loop is not loop:
                loop = handle._loop
                self._switch_to(loop)
            self.now += CALLBACK_SECONDS
            self.callbacks += 1
            if self.callbacks > CALLBACKS_MAX:
                raise LivelockError(f"{loop.process.name} is busy with {handle}")
            handle._run()
        asyncio._set_running_loop(None)
        main.result()

    def _switch_to(self, loop: VirtualLoop) -> None:
        asyncio._set_running_loop(loop)
        if loop.process is not self.process:
            self.on_switch(self.process, loop.process)
            self.process = loop.process


class Process:
    """One life of a program. Once it has ended, none of its loops and threads runs again.

    Attributes:
        clock_offset: How far its wall clock is ahead.
        module_state: Its copy of the library's global variables; see ``seams``.
        at_exit: What the operating system does when it ends.
        uses_follower: Whether its services also connect to the member that can be cut off.
    """

    uses_follower = False

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.is_alive = True
        self.clock_offset = 0.0
        self.module_state: list[object] | None = None
        self.at_exit: list[Callable[[], object]] = []
        self.threads: list[SimulatedThread] = []
        self.loops: list[VirtualLoop] = []
        self.loop = VirtualLoop(self)

    def wall_clock(self) -> float:
        return EPOCH + self.world.now + self.clock_offset

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine on the main loop."""
        return self.loop.create_task(work, context=Context())

    def exit(self) -> None:
        self.is_alive = False
        for action in self.at_exit:
            action()


class _NumberedTask(asyncio.Task[Any]):
    """Hashes by its number instead of its address, so that sets of tasks have the same order in each run."""

    def __init__(self, number: int, work: Coroutine[Any, Any, Any], **options: Any) -> None:
        self._number = number
        super().__init__(work, **options)

    def __hash__(self) -> int:
        return self._number


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop whose callbacks the world runs."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self._world = process.world
        super().__init__()
        self._task_numbers = itertools.count()
        process.loops.append(self)

    def time(self) -> float:
        return self._world.now

    def is_running(self) -> bool:
        return self.process.is_alive

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._world.ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        self._world.add_timer(timer)
        return timer

    def create_task(self, work: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        return _NumberedTask(next(self._task_numbers), work, loop=self, **options)

    def run_in_executor(self, executor: object, function: Callable[..., object], *args: Any) -> asyncio.Task[Any]:
        async def run() -> object:
            return function(*args)

        return self.create_task(run())

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self.process.is_alive:
            self._world.errors.append(f"{self.process.name}: {context['message']}: {context.get('exception')!r}")


class SimulatedThread(threading.Thread):
    """A thread of a process. It runs while the scheduler waits, until it blocks on :class:`Wakeups` or ends."""

    def __init__(self, process: Process, target: Callable[[], object], name: str) -> None:
        super().__init__(name=name, daemon=True)
        self._process = process
        self._function = target
        self._has_ended = False
        self._turn = threading.Lock()
        self._scheduler_turn = threading.Lock()
        self._turn.acquire()
        self._scheduler_turn.acquire()
        self._timer: asyncio.TimerHandle | None = None
        process.threads.append(self)
        self.wake()

    def run(self) -> None:
        self._turn.acquire()
        try:
            self._function()
        except BaseException as error:
            self._process.world.errors.append(f"{self._process.name}: thread {self.name} died of {error!r}")
        self._has_ended = True
        self._scheduler_turn.release()

    def wake(self) -> None:
        """Let it continue soon."""
        self._resume_in(self._process.world.thread_switch_seconds())

    def block(self, seconds: float | None) -> None:
        """Wait for :meth:`wake`, or until the time is over. Only the thread itself calls this."""
        if seconds is not None:
            self._resume_in(seconds)
        self._scheduler_turn.release()
        self._turn.acquire()

    def _resume_in(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._process.loop.call_later(seconds, self._resume, context=Context())

    def _resume(self) -> None:
        self._timer = None
        if self.ident is None:
            self.start()
        self._turn.release()
        self._scheduler_turn.acquire()
        if self._has_ended:
            self.join()
            self._process.threads.remove(self)


def current_thread() -> SimulatedThread:
    thread = threading.current_thread()
    assert isinstance(thread, SimulatedThread), "this call blocks an event loop"
    return thread


class Wakeups:
    """The library's ``Wakeups`` and ``Latch``, in virtual time."""

    def __init__(self) -> None:
        self._count = 0
        self._waiter: SimulatedThread | None = None

    def put(self, item: None = None) -> None:
        self._count += 1
        if self._waiter is not None:
            self._waiter.wake()
            self._waiter = None

    release = put

    def acquire(self, *, timeout: float | None) -> bool:
        if not self._count and timeout != 0:
            self._waiter = current_thread()
            self._waiter.block(timeout)
            self._waiter = None
        if not self._count:
            return False
        self._count -= 1
        return True

    def get(self, *, timeout: float | None = None) -> None:
        if not self.acquire(timeout=timeout):
            raise queue.Empty
