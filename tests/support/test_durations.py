"""The order in which a suite's files start, and the record of their durations."""

from __future__ import annotations

import json

import pytest

from tests.support.durations import FILES_BETWEEN_BUSY_CLUSTERS, in_start_order

pytest_plugins = ["pytester"]


def test_longest_files_start_first_and_unknown_ones_keep_their_order():
    assert in_start_order(["new", "short", "also new", "long"], {"short": 3, "long": 90}) == [
        "long",
        "short",
        "new",
        "also new",
    ]


def test_files_that_keep_a_cluster_busy_do_not_start_together():
    chaos, soak = "tests/campaigns/chaos/test_a.py", "tests/campaigns/soak/test_a.py"
    ordered = in_start_order([chaos, soak, *map(str, range(50))], {chaos: 80, soak: 90})
    assert (ordered.index(soak), ordered.index(chaos)) == (0, FILES_BETWEEN_BUSY_CLUSTERS + 1)


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.parametrize("workers", [0, 1])
def test_recorded_duration_includes_module_fixtures_and_leaves_other_suites_alone(pytester, workers):
    pytester.makeconftest(
        """
        from pathlib import Path
        from tests.support import durations

        durations.STORED, durations.RECORDED_SECONDS_MIN = Path("durations.json"), 1
        """
    )
    pytester.makefile(".json", durations='{"slow": {"test_other.py": 7}}')
    pytester.makepyfile(
        test_busy="""
            import subprocess, sys, pytest

            @pytest.fixture(scope="module")
            def child():
                yield
                subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 1: pass"])

            def test_busy(child): pass
        """,
        test_idle="def test_idle(): pass",
    )
    options = ["-ptests.support.suites", "-ptests.support.durations", "--suite=main", "--record-durations"]
    pytester.runpytest_subprocess(*options, f"-n{workers}").assert_outcomes(passed=2)
    # A run of selected files must not change the recorded times.
    pytester.runpytest_subprocess(*options, "test_idle.py").assert_outcomes(passed=1)
    stored = json.loads((pytester.path / "durations.json").read_text())
    assert stored["main"]["test_busy.py"] >= 1
    assert stored["slow"] == {"test_other.py": 7}
