"""File calls on the backup volume, which may never return, as on a network share whose server is down.

Python cannot interrupt such a call. It therefore runs on a daemon thread: the threads of an executor would delay the
exit of the process, and those of the loop's executor are needed for other work.

A starting member waits at most ``limits.BACKUP_CHECK_SECONDS`` for the volume.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable
from typing import Any, TypeVar

Result = TypeVar("Result")


class NotRespondingError(OSError):
    """A call on the volume has not returned in time. It may still take effect."""

    def __init__(self) -> None:
        super().__init__("the volume is not responding")


class BackupVolume:
    """Runs blocking calls in order, each with a deadline. Belongs to one event loop."""

    def __init__(self) -> None:
        self._last: concurrent.futures.Future[Any] = concurrent.futures.Future()
        self._last.set_result(None)

    async def run(self, call: Callable[[], Result], seconds: float) -> Result:
        """Return the result of a call. While an earlier call hangs, fail immediately, so that no threads accumulate.

        Raises:
            NotRespondingError: this call or an earlier one has not returned in time.
        """
        if not self._last.done():
            raise NotRespondingError
        return await self.run_next(call, seconds)

    async def run_next(self, call: Callable[[], Result], seconds: float) -> Result:
        """Like :meth:`run`, but the call runs after the earlier ones, however long they take. For cleanup."""
        previous = self._last
        outcome: concurrent.futures.Future[Result] = concurrent.futures.Future()
        # Mark the future as running, so that a caller's timeout cannot cancel it. The call always runs to its end.
        outcome.set_running_or_notify_cancel()

        def work() -> None:
            concurrent.futures.wait([previous])
            try:
                outcome.set_result(call())
            except Exception as error:
                outcome.set_exception(error)

        threading.Thread(target=work, name="kvserver-backup", daemon=True).start()
        self._last = outcome
        try:
            async with asyncio.timeout(seconds):
                return await asyncio.wrap_future(outcome)
        except TimeoutError:
            # If the call has finished, the volume is not hung, so pass on the call's own outcome. The call either
            # raised this TimeoutError itself, or returned just as the timeout expired.
            if outcome.done():
                return outcome.result()
            raise NotRespondingError from None
