"""Confines an exception in a read to the call that has asked for it.

A read that has to wait, for the leader or for memory, continues inside the engine, where an exception stops the member.
A read changes no state, so that is unnecessary. Never guard the code that applies entries or dispatches events in this
way: replicas would diverge, or a watcher would skip an event.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from kvserver.errors import InternalError, KvError

log = logging.getLogger(__name__)


def serve_read(serve: Callable[[], None], fail: Callable[[KvError], None], error: KvError | None = None) -> None:
    """Call ``serve``, and report any exception to ``fail``. Hot: called once per linearizable read in a cluster.

    Args:
        serve: reads, and responds to the client.
        fail: ends the call with an error.
        error: why the wait has failed, in which case ``serve`` is not called.
    """
    try:
        if error is None:
            serve()
        else:
            fail(error)
    except KvError as rejection:
        fail(rejection.as_result())
    except Exception:
        log.exception("a read failed")
        fail(InternalError())
