"""Each test is in exactly suite."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]


def passed(pytester: pytest.Pytester, *options: str) -> set[str]:
    recorder = pytester.inline_run("-ptests.support.suites", "-pno:asyncio", "-pno:anyio", *options)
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


def test_thirds_divide_the_etcd_variants_and_keep_all_other_tests(pytester: pytest.Pytester) -> None:
    pytester.makeini("[pytest]\nmarkers = guarantee")
    pytester.makepyfile(
        """
        import pytest

        @pytest.fixture
        def etcd(): pass

        def test_only_on_etcd(etcd): pass

        @pytest.mark.guarantee
        @pytest.mark.parametrize("server", ["etcd"])
        def test_guarantee(server): pass

        @pytest.mark.parametrize("number", range(12))
        @pytest.mark.parametrize("server", ["etcd", "kvserver"])
        def test_recipe(server, number): pass
        """
    )
    variants = {f"test_recipe[etcd-{number}]" for number in range(12)}
    others = passed(pytester) - variants
    thirds = [passed(pytester, f"--third={third}") for third in range(3)]
    assert len(others) == 14
    assert all(others < third for third in thirds)
    assert sorted(name for third in thirds for name in third - others) == sorted(variants)


def test_only_one_third_has_the_slow_tests_of_a_costly_group(pytester: pytest.Pytester) -> None:
    pytester.makeini("[pytest]\nmarkers = slow")
    source = "import pytest\ndef test_quick(): pass\n@pytest.mark.slow\ndef test_costly(): pass"
    pytester.makepyfile(**{"tests/examples/test_costly_example": source})
    thirds = [passed(pytester, f"--third={third}") for third in range(3)]
    assert thirds == [{"test_quick"}, {"test_quick", "test_costly"}, {"test_quick"}]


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
