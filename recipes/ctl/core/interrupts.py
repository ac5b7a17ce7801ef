"""Turns SIGINT and SIGTERM into a flag that waiting code can poll, so that locks are released and leaders resign."""

from __future__ import annotations

import signal
import threading
from types import FrameType

from recipes.ctl.core.transport import Client

Handler = signal.Handlers | int | None


class Interrupts:
    """Context manager that catches both signals and wakes the client. A no-op outside the main thread.

    Attributes:
        seen: Whether a signal was received.
    """

    def __init__(self, client: Client) -> None:
        self.seen = False
        self._client = client
        self._before: dict[int, object] = {}
        self._wakeup = -1

    def __enter__(self) -> Interrupts:
        if threading.current_thread() is threading.main_thread():
            self._wakeup = signal.set_wakeup_fd(self._client.wake_descriptor(), warn_on_full_buffer=False)
            for number in (signal.SIGINT, signal.SIGTERM):
                self._before[number] = signal.signal(number, self._take)
        return self

    def _take(self, number: int, frame: FrameType | None) -> None:
        self.seen = True
        self._client.interrupted = True

    def __exit__(self, *failure: object) -> None:
        self._client.interrupted = False
        if self._before:
            signal.set_wakeup_fd(self._wakeup)
        for number, handler in self._before.items():
            signal.signal(number, handler)  # type: ignore[arg-type]
