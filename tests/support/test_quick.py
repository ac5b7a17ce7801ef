"""``make test-quick`` needs no list of the tests that start processes."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]


def test_quick_suite_skips_tests_that_start_a_process(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import subprocess, sys, pytest

        @pytest.fixture(scope="module")
        def server():
            subprocess.run([sys.executable, "-c", "open('started', 'w')"])

        def test_first_user(server): pass
        def test_second_user(server): pass
        def test_pure(): pass
        def test_broken(): assert False
        """
    )
    pytester.runpytest_subprocess("-ptests.support.quick").assert_outcomes(skipped=2, passed=1, failed=1)
    assert not (pytester.path / "started").exists()
