"""The re-run policy, tested with nested runs of pytest under the suite's own ``conftest.py``."""

from __future__ import annotations

import pytest

from recipes.errors import UnavailableError
from tests.support.etcd import OLD, RELEASE_VARIABLE
from tests.support.processes import NodeProcess, ProcessFailedError, StartTimeoutError
from tests.support.reruns import HEADING, is_infrastructure

pytestmark = [pytest.mark.slow, pytest.mark.release]

pytest_plugins = ["pytester"]

PRELUDE = """
import contextlib, gc, os, pathlib, socket, time, pytest
from recipes import Get, Put
from recipes.errors import DeadlineExceededError, UnavailableError
from recipes.sync import Client
from tests.support.etcd import GenuineEtcd
from tests.support.processes import NodeProcess, StartTimeoutError

pytestmark = pytest.mark.processes

def is_first_attempt():
    seen = pathlib.Path(os.environ["PYTEST_CURRENT_TEST"].partition("::")[2].split()[0])
    first = not seen.exists()
    seen.touch()
    return first
"""


def run(pytester: pytest.Pytester, tests: str, *options: str) -> pytest.RunResult:
    pytester.makepyfile(PRELUDE + tests)
    pytester.makeini("[pytest]\nmarkers=processes\nfilterwarnings=error\nasyncio_default_fixture_loop_scope=function")
    return pytester.runpytest_subprocess("-ptests.conftest", "-pno:rerunfailures", "-q", *options)


@pytest.fixture(autouse=True)
def _old_etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(RELEASE_VARIABLE, OLD.version)


def test_rerun_policy_does_not_rerun_ordinary_failures(pytester: pytest.Pytester) -> None:
    tests = """
def test_assertion():
    assert not is_first_attempt()

def test_error_of_the_product():
    if is_first_attempt():
        raise UnavailableError("no leader")

def test_server_that_exits():
    with NodeProcess(args=["--no-such-flag"] * is_first_attempt()):
        pass

@pytest.mark.timeout(1, func_only=True)
def test_hang():
    time.sleep(60 * is_first_attempt())

def test_assertion_replaced_by_a_listed_error():
    if is_first_attempt():
        try:
            assert False
        finally:
            raise StartTimeoutError

@pytest.fixture
def checked_afterwards():
    first = is_first_attempt()
    yield first
    assert not first

def test_listed_error_and_assertion_in_teardown(checked_afterwards):
    if checked_afterwards:
        raise StartTimeoutError
"""
    result = run(pytester, tests)
    assert result.parseoutcomes() == {"failed": 6, "errors": 1}
    assert result.ret == pytest.ExitCode.TESTS_FAILED


def test_rerun_policy_fails_the_run_when_a_pytest_worker_exits(pytester: pytest.Pytester) -> None:
    result = run(pytester, "def test_exits():\n    if is_first_attempt():\n        os._exit(1)", "-n1")
    assert result.parseoutcomes() == {"failed": 1}
    assert result.ret == pytest.ExitCode.TESTS_FAILED


@pytest.mark.parametrize("workers", [0, 1])
def test_rerun_policy_reruns_a_start_timeout_with_new_fixtures_and_reports_it(
    pytester: pytest.Pytester, workers: int
) -> None:
    tests = """
events = []

@pytest.fixture(scope="module")
def shared():
    events.append("start")
    yield
    events.append("stop")

@pytest.mark.asyncio
async def test_slow_start(shared):
    if is_first_attempt():
        left_open = socket.socket()
        with contextlib.closing(NodeProcess()) as node:
            node._healthy = lambda: False
            node.start(wait=False).wait_ready(0)

def test_next(shared):
    gc.collect()
    assert events == ["start", "stop", "start"]
"""
    result = run(pytester, tests, f"-n{workers}")
    assert result.parseoutcomes() == {"passed": 2, "rerun": 1}
    assert result.ret == pytest.ExitCode.OK
    result.stdout.fnmatch_lines([f"*{HEADING}*", "*test_slow_start*", "*StartTimeoutError: not ready after 0 s"])
    result.stdout.fnmatch_lines(["genuine etcd: 3.5.1*"])


def test_rerun_policy_reruns_only_once_and_still_fails_resource_leaks(pytester: pytest.Pytester) -> None:
    tests = """
def test_never_starts():
    raise StartTimeoutError

def test_leaks():
    socket.socket()
"""
    assert run(pytester, tests).parseoutcomes() == {"failed": 2, "rerun": 1}


def test_flaky_test_policy_reruns_a_lost_connection_to_a_crashed_etcd_but_no_failed_assertion(
    pytester: pytest.Pytester,
) -> None:
    tests = """
@pytest.fixture(scope="module")
def etcd():
    with GenuineEtcd(args=["--unsafe-no-fsync"]) as etcd:
        yield etcd

def panic(etcd):
    with Client(etcd.endpoint, timeout=60) as kv:
        for batch in range(50):
            kv.txn(then=[Put(f"{batch}/{number}", "") for number in range(100)])
        while etcd.is_running:
            with contextlib.suppress(DeadlineExceededError, UnavailableError):
                kv.txn(then=[Get("", from_key=True)] * 100, timeout=0.05)

def test_loses_the_server(etcd):
    if is_first_attempt():
        panic(etcd)
    with Client(etcd.endpoint, timeout=60 if etcd.is_running else 0.1) as kv:
        kv.get("key")

def test_asserts(etcd):
    if is_first_attempt():
        panic(etcd)
    assert etcd.is_running
"""
    result = run(pytester, tests)
    assert result.parseoutcomes() == {"passed": 1, "rerun": 1, "failed": 1}
    result.stdout.fnmatch_lines(["FAILED *test_asserts*"])


@pytest.mark.parametrize(
    ("error", "allowed"),
    [
        (ExceptionGroup("", [UnavailableError("down"), TimeoutError()]), True),
        (ExceptionGroup("", [UnavailableError("down"), AssertionError()]), False),
        (KeyError("bug"), False),
    ],
)
def test_flaky_test_policy_allows_a_rerun_for_connection_errors_only_after_an_etcd_panic(
    error: Exception, allowed: bool
) -> None:
    assert is_infrastructure(error, etcd_panicked=True) == allowed
    assert not is_infrastructure(error, etcd_panicked=False)


def test_server_hanging_on_restart_is_a_real_test_failure_not_a_retryable_start_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with NodeProcess() as node:
        node.kill()
        monkeypatch.setattr(node, "_healthy", lambda: False)
        with pytest.raises(ProcessFailedError, match="not ready") as raised:
            node.start(wait=False).wait_ready(0)
    assert not isinstance(raised.value, StartTimeoutError)
