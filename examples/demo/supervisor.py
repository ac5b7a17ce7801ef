"""Starts the demo's processes, prints their output, and waits for expected lines."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from types import TracebackType

COLOURS = {"service": 36, "worker": 33, "candidate": 35, "subscriber": 32, "app": 34}
TIMEOUT_SECONDS = 60.0
"""The timeout for each expected line; they normally take a few seconds at most."""


class DemoError(Exception):
    """A scenario did not have its expected outcome."""


class Supervisor:
    """The running processes and their output.

    Args:
        endpoint: The cluster's endpoints.
    """

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint
        self._colour = sys.stdout.isatty() or bool(os.environ.get("FORCE_COLOR"))
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._listeners: list[asyncio.Task[None]] = []
        self._lines: list[tuple[str, str]] = []
        self._new_line = asyncio.Condition()

    async def start(self, role: str, *names: str) -> None:
        """Start a process of the role for each name."""
        for name in names:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "examples.demo", role, self._endpoint, name),
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C goes to the demo, which kills them
            )
            self._processes[name] = process
            self._listeners.append(asyncio.create_task(self._listen(role, name, process)))

    async def kill(self, name: str) -> None:
        """Kill a process as a crash would: no chance to clean up."""
        self.note(f"kill -9 {name}")
        process = self._processes[name]
        process.send_signal(signal.SIGKILL)
        await process.wait()

    async def expect(self, name: str, text: str) -> str:
        """Wait until a process has printed a line that begins with ``text``, and return it.

        Raises:
            DemoError: The wait timed out.
        """
        return (await self.expect_one_of([name], text))[1]

    async def expect_one_of(self, names: list[str], text: str) -> tuple[str, str]:
        """Wait until one of several processes prints such a line; return its name and the line.

        Raises:
            DemoError: The wait timed out.
        """

        def found() -> tuple[str, str] | None:
            for name, line in self._lines:
                if name in names and line.startswith(text):
                    return name, line
            return None

        try:
            async with asyncio.timeout(TIMEOUT_SECONDS), self._new_line:
                await self._new_line.wait_for(lambda: found() is not None)
        except TimeoutError:
            printed = [line for name, line in self._lines if name in names]
            raise DemoError(
                f'{" or ".join(names)} did not print "{text}...", only {printed}'
            ) from None
        match = found()
        assert match is not None
        return match

    def heading(self, text: str) -> None:
        """Show the title of a scenario."""
        print(f"\n{self._paint(text, 1)}", flush=True)

    def code(self, *lines: str) -> None:
        """Show the calls that a scenario demonstrates."""
        for line in lines:
            self.note(self._paint(f">>> {line}", 2))

    def note(self, text: str) -> None:
        """Show what the demo itself does or observes."""
        print(f"  {text}", flush=True)

    def _paint(self, text: str, code: int) -> str:
        return f"\x1b[{code}m{text}\x1b[0m" if self._colour else text

    async def _listen(self, role: str, name: str, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        async for raw in process.stdout:
            line = raw.decode().rstrip()
            print(f"  {self._paint(f'{name:>12}', COLOURS[role])} | {line}", flush=True)
            async with self._new_line:
                self._lines.append((name, line))
                self._new_line.notify_all()

    async def __aenter__(self) -> Supervisor:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for process in self._processes.values():
            if process.returncode is None:
                process.kill()
        for process in self._processes.values():
            await process.wait()
        await asyncio.gather(*self._listeners)
