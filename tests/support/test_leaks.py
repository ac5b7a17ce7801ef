"""A file's clients are closed after its last test, and other leftovers fail the file or the test that left them."""

from __future__ import annotations

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.release]

pytest_plugins = ["pytester"]

UNCLOSED_SERVICE = """
    from recipes.sync import Service
    from recipes.testing import EmbeddedNode
    from tests.support.leaks import running
    from tests.support.waiting import until

    svc = None

    def test_lock():
        global svc
        with EmbeddedNode() as node:
            svc = Service("shop", endpoints=node.endpoint)
            with svc.lock("orders"):
                until(running)
"""

NOTHING_RUNS = """
    from tests.support.leaks import running

    def test_nothing_runs():
        assert not running()
"""

LEFTOVERS = """
    import asyncio, threading
    from recipes._runtime.event_loops.background import background_loop
    from recipes._runtime.event_loops.thread_pool import handler_threads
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

REGISTRY_ENTRIES = """
    import pytest
    from recipes._runtime import instruments
    from recipes._core.handlers.crash_isolation import Suspicion, process_isolation
    from recipes._runtime.event_loops.rights import add_right
    from tests.support import waiting

    waiting.SECONDS_MAX = 0
    kept = []

    class Right:
        def __init__(self, key_in_use):
            self.key_in_use = key_in_use
            self.cycle = self
            add_right(self)

    @pytest.fixture(scope="module")
    def shared_right():
        return Right(lambda: b"key")

    @pytest.fixture
    def outbox():
        instruments.report_outbox("fixture", "events", 0, 0)
        yield
        instruments.forget_outbox("fixture")

    def test_leaks_a_broken_right():
        kept.append(Right(lambda: object().is_on_thread))

    def test_leaks_a_right_in_use():
        kept.append(Right(lambda: b"key"))

    def test_leaks_a_redelivered_job():
        process_isolation().enter(Suspicion.REDELIVERED, print)

    def test_leaks_an_outbox():
        instruments.report_outbox("test", "events", 0, 0)

    def test_with_fixtures(shared_right, outbox):
        pass

    def test_with_an_unused_right_and_garbage():
        kept.append(Right(lambda: None))
        Right(lambda: b"key")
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


def test_entry_in_a_registry_fails_only_the_test_that_left_it(pytester):
    pytester.makepyfile(REGISTRY_ENTRIES)
    result = pytester.runpytest_subprocess("-ptests.support.leaks")
    result.assert_outcomes(passed=6, errors=4)
    result.stdout.fnmatch_lines(
        [
            "*ERROR at teardown of test_leaks_a_broken_right*",
            "E *rights whose key_in_use() raises: <*Right object*",
            "*ERROR at teardown of test_leaks_a_right_in_use*",
            "E *rights in use: <*Right object*",
            "*ERROR at teardown of test_leaks_a_redelivered_job*",
            "E *redelivered jobs in progress: *",
            "*ERROR at teardown of test_leaks_an_outbox*",
            "E *outboxes in the metrics: *",
        ]
    )
