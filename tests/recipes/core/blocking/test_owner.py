"""Whether the owner of a lock is still running."""

from __future__ import annotations

import _thread
import sys
from queue import SimpleQueue

import pytest

from recipes._core.blocking.owner import blocking_caller, is_running
from tests.support.waiting import SECONDS_MAX, until


@pytest.mark.skipif(sys.platform != "linux", reason="no other system is asked whether such a thread has ended")
def test_thread_that_threading_did_not_start_is_running_only_until_it_ends() -> None:
    owners, may_end = SimpleQueue(), SimpleQueue()

    def hold() -> None:
        owners.put(blocking_caller())
        may_end.get(timeout=SECONDS_MAX)

    # Run twice, because the second thread usually reuses the ident of the first, and so gets the same owner object.
    for _ in range(2):
        _thread.start_new_thread(hold, ())
        owner = owners.get(timeout=SECONDS_MAX)
        assert is_running(owner)
        may_end.put(None)
        until(lambda owner=owner: not is_running(owner))
