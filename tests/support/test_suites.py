"""Each test is in exactly suite."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]


def passed(pytester: pytest.Pytester, *options: str) -> set[str]:
    recorder = pytester.inline_run("-ptests.support.suites", "-pno:asyncio", *options)
    return {report.nodeid.partition("::")[2] for report in recorder.listoutcomes()[0]}


def test_marks_put_each_test_into_exactly_one_suite(pytester: pytest.Pytester) -> None:
    pytester.makeini("[pytest]\nmarkers =\n slow\n guarantee\n release\n one_server_suffices")
    pytester.makepyfile(
        test_slow_file="""
            import pytest

            pytestmark = pytest.mark.slow

            def test_in_slow_file(): pass

            @pytest.mark.guarantee
            @pytest.mark.parametrize("server", ["etcd", "kvserver"])
            def test_guarantee(server): pass
        """,
        test_sample="""
            import pytest

            def test_plain(): pass

            @pytest.mark.slow
            def test_marked(): pass

            @pytest.mark.release
            def test_rare(): pass

            @pytest.mark.one_server_suffices
            @pytest.mark.parametrize("server", ["etcd", "kvserver"])
            def test_scripted(server): pass
        """,
    )
    assert passed(pytester, "--suite=main") == {"test_plain", "test_guarantee[kvserver]", "test_scripted[kvserver]"}
    assert passed(pytester, "--suite=slow") == {"test_in_slow_file", "test_marked", "test_guarantee[etcd]"}
    assert passed(pytester, "--suite=release") == {"test_rare", "test_scripted[etcd]"}


def test_main_suite_does_not_import_a_file_whose_tests_are_all_slow(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        test_slow_file="import pytest\npytestmark = [pytest.mark.slow]\nraise ImportError",
        test_sample="def test_plain(): pass",
    )
    assert passed(pytester, "--suite=main") == {"test_plain"}


def test_main_test_suite_fails_any_test_that_runs_the_go_toolchain(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("import subprocess\ndef test_build(): subprocess.run(['go', 'version'])")
    result = pytester.runpytest_subprocess("-ptests.support.suites", "--suite=main")
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["*make test must not need go*"])
