"""A file's clients are closed after its last test, and other leftovers fail it."""

from __future__ import annotations

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.release]

pytest_plugins = ["pytester"]

UNCLOSED_SERVICE = """
    from recipes.sync import Service
    from recipes.testing import EmbeddedNode
    from tests.support.leaks import running

    svc = None

    def test_lock():
        global svc
        with EmbeddedNode() as node:
            svc = Service("shop", endpoints=node.endpoint)
            with svc.lock("orders"):
                assert running()
"""

NOTHING_RUNS = """
    from tests.support.leaks import running

    def test_nothing_runs():
        assert not running()
"""

LEFTOVERS = """
    import asyncio, threading
    from recipes.client.event_loops.background import background_loop
    from recipes.client.event_loops.thread_pool import handler_threads
    from tests.support import waiting

    never = asyncio.Event()
    started = threading.Barrier(3)

    async def forgotten():
        started.wait()
        await never.wait()

    def stuck():
        started.wait()
        threading.Event().wait()

    def test_leak():
        asyncio.run_coroutine_threadsafe(forgotten(), background_loop())
        handler_threads.run(stuck)
        started.wait()
        waiting.SECONDS_MAX = 0
"""


def test_client_of_a_service_is_closed_before_the_next_file(pytester):
    pytester.makepyfile(test_a=UNCLOSED_SERVICE, test_b=NOTHING_RUNS)
    pytester.runpytest_subprocess("-ptests.support.leaks").assert_outcomes(passed=2)


def test_remaining_task_and_thread_fail_their_own_file_only(pytester):
    pytester.makepyfile(test_a=LEFTOVERS, test_b="def test_next(): pass")
    result = pytester.runpytest_subprocess("-ptests.support.leaks")
    result.assert_outcomes(passed=2, errors=1)
    result.stdout.fnmatch_lines(["E *<Task *forgotten*"])
    result.stdout.fnmatch_lines(["E *<Thread(recipes-work*"])
