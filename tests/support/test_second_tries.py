"""What the second try of a test finds of the first."""

from __future__ import annotations

import pytest

pytest_plugins = ["pytester"]


def test_a_second_try_has_new_fixtures_and_only_leaks_of_passing_tests_count(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import gc, socket, pytest

        events = []

        @pytest.fixture(scope="module")
        def server():
            events.append("start")
            yield
            events.append("stop")

        @pytest.mark.flaky(reruns=1)
        @pytest.mark.asyncio
        async def test_fails_once(server):
            connection = socket.socket()
            assert events == ["start", "stop", "start"]
            connection.close()

        def test_next(server):
            gc.collect()
            assert events == ["start", "stop", "start"]

        def test_leaks():
            socket.socket()
        """
    )
    options = ("-Werror", "-oasyncio_default_fixture_loop_scope=function")
    result = pytester.runpytest_subprocess("-ptests.support.second_tries", *options)
    assert result.parseoutcomes() == {"passed": 2, "rerun": 1, "failed": 1}
    result.stdout.fnmatch_lines(["FAILED *test_leaks*"])
