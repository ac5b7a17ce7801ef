"""What the second try of a test finds of the first."""

from __future__ import annotations

import pytest

from tests import CACHE
from tests.support.etcd import OLD, newest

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


@pytest.mark.skipif(newest() == OLD, reason="needs an etcd that does not panic")
def test_after_the_panic_of_an_old_etcd_the_second_try_has_the_newest(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(CACHE.parent))  # pytester has a home of its own
    pytester.makepyfile(
        """
        import contextlib, pytest
        from recipes import Get, Put
        from recipes.errors import DeadlineExceededError
        from recipes.sync import Client
        from tests.support.etcd import OLD, GenuineEtcd, newest

        @pytest.fixture(scope="module")
        def etcd():
            with GenuineEtcd(args=["--unsafe-no-fsync"]) as etcd:
                yield etcd

        @pytest.mark.flaky(reruns=1)
        def test_cuts_txns(etcd):
            if etcd.program != newest().etcd:
                with Client(etcd.endpoint) as kv:
                    for batch in range(50):
                        kv.txn(then=[Put(f"{batch}/{number}", "") for number in range(100)])
                    while etcd.is_running:
                        with contextlib.suppress(DeadlineExceededError):
                            kv.txn(then=[Get("", from_key=True)] * 100, timeout=0.05)
            assert etcd.is_running

        def test_next():
            with GenuineEtcd() as etcd:
                assert etcd.program == OLD.etcd
        """
    )
    result = pytester.runpytest_subprocess("-ptests.support.second_tries")
    assert result.parseoutcomes() == {"passed": 2, "rerun": 1}
