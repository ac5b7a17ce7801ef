"""What the suite does when a test ends its process."""

from __future__ import annotations

import pytest

from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.release]

pytest_plugins = ["pytester"]


def test_crashed_pytest_worker_fails_the_run_without_a_rerun(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import ctypes, pathlib

        def test_first_time():
            if not pathlib.Path("seen").exists():
                pathlib.Path("seen").touch()
                ctypes.string_at(0)
        """
    )
    result = pytester.runpytest_subprocess("-ptests.support.crashes", "-n1", "--dist=loadfile")
    assert result.parseoutcomes() == {"failed": 1}
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.stdout.fnmatch_lines(["*the process gw0 died*", "*Segmentation fault", "*test_first_time"])


def test_crashed_server_fails_the_pytest_run_although_its_test_passes(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import os, signal
        from tests.support.processes import NodeProcess

        def test_does_not_notice():
            with NodeProcess() as node:
                os.kill(node.pid, signal.SIGSEGV)
                node.wait_end()
        """
    )
    result = pytester.runpytest_subprocess("-ptests.support.crashes")
    assert result.parseoutcomes() == {"passed": 1}
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.stdout.fnmatch_lines(["*died, which fails the run*", "*test_does_not_notice*", "*Segmentation fault"])


def test_exception_in_a_test_is_annotated_with_the_crashed_servers_exit_code_and_log() -> None:
    with pytest.raises(TimeoutError) as raised, NodeProcess() as node:
        code, log = node.kill(), node.log_tail()
        raise TimeoutError
    assert log
    assert raised.value.__notes__ == [f"the server at {node.endpoint} had ended with {code}:\n{log}"]
