"""Lets a blocking call start on the calling thread, and move to the background loop only if it has to.

Handing a call to the loop and back costs more than a request to a nearby server. So ``recipes.sync`` runs the
coroutines of key-value calls, enqueues and publishes itself, outside any event loop, until they finish or await
:func:`to_loop`. Retries and waiting always run on the loop, and so does every recipe that holds something, because any
line on the calling thread may be interrupted.
The socket that such a call uses is in :mod:`recipes.client.transport.direct_connection`.

Code that may run before :func:`to_loop` follows three rules:

- It shares state only through single atomic operations, and takes no lock: a signal handler may call the recipes.
- Any line may raise, because of a signal handler. The code registers one repair (:func:`on_error`) before it changes
  anything, and lets every exception propagate without awaiting.
- The coroutine may be closed or cancelled at :func:`to_loop`. The repair covers that too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator
from types import coroutine
from typing import Any, TypeAlias

Repair: TypeAlias = Callable[[], Coroutine[Any, Any, object]]

WAIT_SECONDS = 0.1
"""How long the calling thread waits for a response or a connection before the loop takes over."""

running_loop = asyncio._get_running_loop
"""Returns the running loop, or None."""


def on_calling_thread() -> bool:
    """Return whether the current coroutine is run by a blocking caller instead of an event loop."""
    return running_loop() is None


@coroutine
def to_loop() -> Generator[None, None, None]:
    """Continue on the background loop. Does nothing on a loop."""
    if running_loop() is None:
        yield


@coroutine
def on_error(repair: Repair) -> Generator[Repair, None, None]:
    """Have the blocking caller run ``repair()`` on the loop if the call raises. It must be correct at any point."""
    yield repair
