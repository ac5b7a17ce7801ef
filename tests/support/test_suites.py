"""Each test is in exactly one of ``make test`` and ``make test-slow``."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.suites import GUARANTEE_PREFIXES, SLOW_PREFIXES

pytest_plugins = ["pytester"]

ROOT = Path(__file__).resolve().parents[2]


def test_every_entry_in_the_lists_of_tests_names_an_existing_test() -> None:
    stale = []
    for prefix in (*SLOW_PREFIXES, *GUARANTEE_PREFIXES):
        path, _, name = prefix.partition("::")
        exists = (ROOT / path).exists() and (not name or f"def {name}" in (ROOT / path).read_text())
        if not exists:
            stale.append(prefix)
    assert not stale


def passed(pytester: pytest.Pytester, *options: str) -> set[str]:
    recorder = pytester.inline_run("-ptests.support.suites", "-pno:asyncio", *options)
    return {report.nodeid.partition("::")[2] for report in recorder.listoutcomes()[0]}


def test_each_test_runs_in_exactly_one_of_the_main_and_slow_suites(pytester: pytest.Pytester) -> None:
    pytester.makeini("[pytest]\nmarkers = slow")
    pytester.mkdir("tests")
    pytester.makepyfile(
        **{
            "tests/test_packaging": "def test_listed(): pass",
            "tests/test_sample": """
                import pytest

                def test_plain(): pass

                @pytest.mark.slow
                def test_marked(): pass

                @pytest.mark.parametrize("server", ["etcd", "kvserver"])
                def test_both(server): pass
            """,
        }
    )
    assert passed(pytester, "--suite=main") == {"test_plain", "test_both[kvserver]"}
    assert passed(pytester, "--suite=slow") == {"test_listed", "test_marked", "test_both[etcd]"}


def test_guarantee_test_is_in_the_main_suite_despite_its_mark_and_its_directory(pytester: pytest.Pytester) -> None:
    pytester.makeini("[pytest]\nmarkers = slow")
    pytester.makepyfile(
        **{
            "tests/campaigns/faults/test_failed_sync": """
                import pytest

                @pytest.mark.slow
                @pytest.mark.parametrize("server", ["etcd", "kvserver"])
                def test_guarantee(server): pass
            """,
            "tests/campaigns/faults/test_other": "def test_other(): pass",
        }
    )
    assert passed(pytester, "--suite=main") == {"test_guarantee[kvserver]"}
    assert passed(pytester, "--suite=slow") == {"test_guarantee[etcd]", "test_other"}


def test_main_test_suite_fails_any_test_that_runs_the_go_toolchain(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("import subprocess\ndef test_build(): subprocess.run(['go', 'version'])")
    result = pytester.runpytest_subprocess("-ptests.support.suites", "--suite=main")
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["*make test must not need go*"])
