"""Portable process control for POSIX and Windows: starting, running the event loop, and stopping.

Windows has no SIGTERM between processes, and Ctrl-Break reaches only processes that share a console. There,
:func:`on_stop_signals` creates an event named after the process id, and :func:`terminate` sets that event.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Coroutine, Mapping
from contextlib import ExitStack, closing
from typing import Any, TypeVar

if sys.platform == "win32":
    from kvserver.system import windows

T = TypeVar("T")

_STOP_EVENT = "Local\\kvserver-stop-{pid}"
_STOP_POLL_SECONDS = 0.05


def run_server_loop(main: Coroutine[Any, Any, T]) -> T:
    """Like ``asyncio.run``, but on a loop with ``add_reader``, which the default loop on Windows lacks."""
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop if sys.platform == "win32" else None) as runner:
        return runner.run(main)


def run_on_fastest_loop(main: Coroutine[Any, Any, T]) -> T:
    """Like :func:`run_server_loop`, but on uvloop where it is installed."""
    try:
        import uvloop
    except ImportError:
        # uvloop is not installed on Windows, which it does not support.
        return run_server_loop(main)
    return uvloop.run(main)


def on_stop_signals(stop: Callable[[signal.Signals], object], *, sigquit: bool = False) -> Callable[[], None]:
    """Make the running loop call ``stop`` on SIGINT, SIGTERM and Ctrl-Break. Main thread only.

    ``sigquit`` adds SIGQUIT, the stop signal of container images such as nginx and php-fpm.

    Returns:
        A function that removes the handlers. Closing the loop also removes them.
    """
    loop = asyncio.get_running_loop()
    taken = ExitStack()
    if sys.platform == "win32":
        asked = taken.enter_context(closing(windows.NamedEvent(_STOP_EVENT.format(pid=os.getpid()))))
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGBREAK):
            before = signal.signal(number, lambda value, _: loop.call_soon_threadsafe(stop, signal.Signals(value)))
            taken.callback(signal.signal, number, before)

        async def poll() -> None:
            # Poll, because on Windows neither the stop event nor a signal interrupts the event loop's select().
            while True:
                await asyncio.sleep(_STOP_POLL_SECONDS)
                if asked.take():
                    loop.call_soon(stop, signal.SIGTERM)

        polling = loop.create_task(poll())
        polling.add_done_callback(lambda _: taken.close())
        taken.callback(polling.cancel)
    else:
        for number in (signal.SIGINT, signal.SIGTERM, *([signal.SIGQUIT] if sigquit else [])):
            loop.add_signal_handler(number, stop, number)
            taken.callback(loop.remove_signal_handler, number)
    return taken.close


def child_options(program: str, environment: Mapping[str, str] = os.environ) -> dict[str, Any]:
    """Return ``Popen`` arguments that shield a child from Ctrl-C, so that its parent can stop it gracefully.

    Args:
        program: the child's executable.
        environment: the child's environment variables.
    """
    options: dict[str, Any] = {"env": dict(environment)}
    if sys.platform == "win32":
        options["creationflags"] = subprocess.CREATE_NEW_PROCESS_GROUP
        if program == sys.executable and sys.prefix != sys.base_prefix:
            # A virtual environment's python.exe is only a launcher. Start the real interpreter, because stopping or
            # pausing the child needs its process ID.
            options["executable"] = windows.real_python()
            options["env"]["__PYVENV_LAUNCHER__"] = program
    else:
        options["start_new_session"] = True
    return options


def terminate(process: subprocess.Popen[Any] | asyncio.subprocess.Process) -> None:
    """Ask a child to stop, like SIGTERM: a child without a handler exits immediately."""
    if sys.platform == "win32":
        try:
            windows.set_event(_STOP_EVENT.format(pid=process.pid))
        except FileNotFoundError:
            process.terminate()
    else:
        process.terminate()


def stop_process(process: subprocess.Popen[Any], seconds_max: float) -> None:
    """Terminate a child, kill it after the timeout, and wait for it to exit."""
    terminate(process)
    try:
        process.wait(seconds_max)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def set_paused(pid: int, paused: bool) -> None:
    """Suspend or resume a process."""
    if sys.platform == "win32":
        windows.set_suspended(pid, paused)
    else:
        os.kill(pid, signal.SIGSTOP if paused else signal.SIGCONT)
