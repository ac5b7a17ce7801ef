"""Other threads wake the blocking client of the commands."""

from __future__ import annotations

import threading
import time
from contextlib import closing

from tests.recipes.ctl.genuine import plain_client
from tests.support.processes import refusing_port
from tests.support.waiting import SECONDS_MAX


def test_kvctl_client_blocked_in_wait_returns_early_when_another_thread_wakes_it() -> None:
    news: list[str] = []
    with closing(plain_client(f"127.0.0.1:{refusing_port()}")) as client:
        wake = client.waker()
        thread = threading.Thread(target=lambda: (news.append("line"), wake()))

        def has_news() -> bool:
            # Start the thread during the first check, so that the wait has to be woken up.
            if thread.ident is None:
                thread.start()
                return False
            return bool(news)

        deadline = time.monotonic() + SECONDS_MAX
        client.wait(has_news, deadline)
        assert time.monotonic() < deadline
        thread.join()


def test_waking_a_closed_kvctl_client_leaks_no_sockets() -> None:
    with closing(plain_client(f"127.0.0.1:{refusing_port()}")) as client:
        wake = client.waker()
    wake()
    assert not client._wake_pair
