"""Calls and locks that run on the calling thread: failures, slow servers, interrupts, threads and forks."""

from __future__ import annotations

import gc
import os
import random
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any
from unittest.mock import Mock, patch

import pytest

from recipes import AcquireTimeoutError, DeadlineExceededError, OutcomeUnknownError, SessionLostError, Tls
from recipes.client import background, direct
from recipes.sync import Client, Lock, Semaphore, bridge
from recipes.testing import EmbeddedNode, FaultProxy, drop_connection
from tests.recipes.client.secure import SERVER_NAME, Certificates, SecureEtcd
from tests.support.platforms import needs_signals

pytestmark = needs_signals  # as a stand-in for poll and fork

SECONDS = 30
PATIENT = 10.0
"""A wait on the calling thread that no response exceeds."""


@pytest.fixture(autouse=True)
def _eager(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct, "BUSY_CALLS", 1)
    monkeypatch.setattr(direct, "SHARED_CALLS", 1)
    monkeypatch.setattr(direct, "WAIT_SECONDS", PATIENT)
    monkeypatch.setattr(direct, "IDLE_SECONDS", 600)


@pytest.fixture(params=["on the calling thread", "moved to the loop"])
def patience(request: pytest.FixtureRequest) -> float:
    return PATIENT if request.param == "on the calling thread" else 0.0


@pytest.fixture
def proxy(endpoint: str) -> Iterator[FaultProxy]:
    with bridge.Within(FaultProxy(endpoint)) as running:
        yield running


@pytest.fixture
def behind(proxy: FaultProxy, namespace: str) -> Iterator[Client]:
    """A busy client behind the proxy."""
    with Client(proxy.endpoint, namespace=namespace, timeout=SECONDS) as kv:
        without_loop(lambda: kv.get("k"))
        yield kv


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.001)


def without_loop(action: Callable[[], object]) -> None:
    """Repeat an action until it has run entirely on this thread."""

    def stayed() -> bool:
        with patch.object(bridge, "run", wraps=bridge.run) as run:
            action()
        return not run.called

    until(stayed)


def cycle(lock: Lock | Semaphore) -> None:
    with lock as held:
        held.check()
    assert held.lost.is_set()


def test_a_busy_client_needs_no_loop_and_one_more_connection(behind: Client, proxy: FaultProxy) -> None:
    large = "x" * 300_000
    behind.put("large", large)
    without_loop(lambda: behind.put("k", "v"))
    without_loop(lambda: behind.range("large"))
    with ThreadPoolExecutor(8) as threads:
        assert {item.text for item in threads.map(behind.get, ["k", "large"] * 20) if item} == {"v", large}
    assert proxy.connections == 2


@pytest.mark.parametrize("timeout", [None, SECONDS])
def test_an_uncontended_lock_needs_no_loop(client: Client, timeout: float | None) -> None:
    without_loop(lambda: cycle(Lock(client, "x", ttl=60, timeout=timeout)))
    without_loop(lambda: cycle(Semaphore(client, "y", 2, ttl=60, timeout=timeout)))
    assert [item.key for item in client.range("", prefix=True)] == ["y/size"]


def test_the_connection_closes_when_idle_and_with_the_client(
    proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct, "IDLE_SECONDS", 0.05)
    with Client(proxy.endpoint, timeout=SECONDS) as kv:
        without_loop(lambda: kv.get("k"))
        until(lambda: len(proxy._pairs) == 1)
        monkeypatch.setattr(direct, "IDLE_SECONDS", 600)
        without_loop(lambda: kv.get("k"))
    until(lambda: not proxy._pairs)
    with pytest.raises(RuntimeError, match="closed"):
        kv.get("k")


def test_a_busy_client_keeps_its_main_connection_in_use(behind: Client) -> None:
    channel = behind._inner._channel
    assert channel._connection is not None
    assert channel._direct._current is not None
    before = channel._connection.last_call
    bridge.call(channel._direct._close_if_idle, weakref.ref(channel._direct._current))  # the periodic timer
    for _ in range(3):
        behind.get("k")
    assert channel._connection.last_call == before + 2  # one call: a client's stream IDs are odd


def test_a_connection_that_ended_while_idle_fails_no_write(behind: Client, proxy: FaultProxy) -> None:
    connection = behind._inner._channel._direct._idle[0]
    port = connection.wire.socket.getsockname()[1]
    (writer,) = (pair[0] for pair in proxy._pairs if pair[0].get_extra_info("peername")[1] == port)
    bridge.call(writer.transport.abort)
    assert connection._poller.poll(SECONDS * 1000)
    behind.put("k", "v")
    without_loop(lambda: behind.put("k", "v"))


def test_a_failed_connect_costs_no_call(proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    dial = Mock(wraps=direct._DirectConnection)
    monkeypatch.setattr(direct, "_DirectConnection", dial)
    with Client(proxy.endpoint, timeout=SECONDS) as kv:
        kv.get("k")
        proxy._open = False
        for _ in range(5):
            assert kv.get("k") is None
    assert dial.call_count == 1


@pytest.mark.parametrize("ending", ["response", "disconnect", "drop_connection", "close"])
def test_a_write_in_flight_is_sent_once(
    behind: Client, client: Client, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch, patience: float, ending: str
) -> None:
    if patience and ending in ("drop_connection", "close"):
        patience = 0.2  # these take effect when the loop takes over
    monkeypatch.setattr(direct, "WAIT_SECONDS", patience)
    bridge.call(proxy.hold_answers)
    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(behind.put, "k", "v")
        until(lambda: client.get("k"))
        {
            "response": lambda: bridge.call(proxy.restore),
            "disconnect": lambda: bridge.call(proxy.drop),
            "drop_connection": lambda: drop_connection(behind),
            "close": behind.close,
        }[ending]()
        error = writing.exception(SECONDS / 2)
    assert error is None if ending == "response" else isinstance(error, OutcomeUnknownError)
    assert [item.version for item in client.range("k")] == [1]


def test_a_read_is_retried_until_its_deadline(
    behind: Client, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch, patience: float
) -> None:
    monkeypatch.setattr(direct, "WAIT_SECONDS", patience)
    bridge.call(proxy.freeze)
    with ThreadPoolExecutor(1) as thread:
        connection = behind._inner._channel._direct._idle[0]
        reading = thread.submit(behind.get, "k")
        until(lambda: connection.stream_count)
        bridge.call(lambda: (proxy.drop(), proxy.restore()))
        assert reading.result(SECONDS) is None
    monkeypatch.setattr(direct, "WAIT_SECONDS", PATIENT)
    without_loop(lambda: behind.get("k"))
    monkeypatch.setattr(direct, "WAIT_SECONDS", 0.01)
    bridge.call(proxy.freeze)
    with pytest.raises(DeadlineExceededError):
        behind.get("k", timeout=0.05)
    bridge.call(proxy.restore)


def test_a_silent_server_is_left(node: EmbeddedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("recipes.client.health_check.CHECK_SECONDS", 0.1)
    with (
        bridge.Within(FaultProxy(node.endpoint)) as one,
        bridge.Within(FaultProxy(node.endpoint)) as other,
        Client([one.endpoint, other.endpoint], timeout=SECONDS) as kv,
    ):
        without_loop(lambda: kv.get("k"))
        monkeypatch.setattr(direct, "WAIT_SECONDS", 0.01)
        silent = one if str(kv.connected_to).endswith(one.endpoint) else other
        bridge.call(silent.freeze)
        assert kv.get("k") is None
        assert not str(kv.connected_to).endswith(silent.endpoint)
        bridge.call(silent.restore)


def test_tls_and_token_renewal(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    tls = Tls(ca=files.ca, cert=files.client_cert, key=files.client_key, server_name=SERVER_NAME)
    with (
        SecureEtcd(files, ["--bcrypt-cost=4"]) as server,
        Client(server.client_url, tls=tls, timeout=SECONDS, user="root", password="secret") as kv,
    ):
        kv.put("large", "x" * 100_000)
        without_loop(lambda: kv.get("large"))
        kv.auth.add_user("root", "secret")
        kv.auth.grant_role("root", "root")
        kv.auth.enable()
        kv.put("k", "v")
        without_loop(lambda: kv.get("k"))
        bridge.call(kv._inner._channel._set_token, b"expired.1")
        assert kv.put("k", "w", previous=True).previous.text == "v"  # type: ignore[union-attr]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_leaves_the_connection_alone(etcd: Any) -> None:
    with Client(etcd.endpoint, timeout=SECONDS) as kv:
        without_loop(lambda: kv.get("k"))
        connection = kv._inner._channel._direct._idle[0]
        if not (child := os.fork()):
            os._exit(connection.wire.socket.fileno() >= 0 or bool(kv._inner._channel._direct._idle))
        assert os.waitpid(child, 0)[1] == 0
        kv.get("k")
        assert kv._inner._channel._direct._idle == [connection]


def test_a_lock_taken_here_times_out_and_reports_its_loss(client: Client) -> None:
    without_loop(lambda: cycle(Lock(client, "x", ttl=60)))
    with pytest.raises(SessionLostError), Lock(client, "x", ttl=60) as held:
        cycle(Lock(client, "spare", ttl=60))
        with pytest.raises(AcquireTimeoutError, match=r"in 0\.25 s"):
            Lock(client, "x", ttl=60).acquire(timeout=0.25)
        client.delete(held.key)
        assert held.lost.wait(SECONDS)


def test_a_release_here_wakes_those_who_wait_for_the_loss(client: Client) -> None:
    lock = Lock(client, "x", ttl=60)
    without_loop(lambda: cycle(lock))
    with ThreadPoolExecutor(1) as thread:
        with lock as held:
            waiting = thread.submit(held.lost.wait, 2 * SECONDS)
            until(lambda: held._inner.lost._awaited_on)
        assert waiting.result(SECONDS)


def test_threads_share_a_lock_object(client: Client) -> None:
    lock, inside = Lock(client, "x", ttl=60), threading.Lock()

    def enter(_: int) -> int:
        with lock as held:
            assert inside.acquire(blocking=False)
            assert lock.held == held
            inside.release()
            return held.fencing_token

    with ThreadPoolExecutor(3) as threads:
        assert len(set(threads.map(enter, range(30)))) == 30
    assert not client.range("", prefix=True)


@contextmanager
def signal_at(step: int, handler: Callable[[], object]) -> Iterator[list[str]]:
    """Run ``handler`` before a bytecode of the library, as a signal would. Yields the functions running then."""
    stack: list[str] = []

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal step
        if not frame.f_globals["__name__"].startswith(("recipes.", "kvserver.")):
            return None
        frame.f_trace_opcodes = True
        step -= event == "opcode"
        if step == 0 and not stack:
            outer: FrameType | None = frame
            while outer is not None:
                stack.append(outer.f_code.co_name)
                outer = outer.f_back
            handler()
        return trace

    before = sys.gettrace()
    gc.disable()  # a finalizer would shift the steps, and Python would ignore an error in it
    sys.settrace(trace)
    try:
        yield stack
    finally:
        sys.settrace(before)
        gc.enable()


STEPS = 6300
"""A little more than the bytecodes of a lock cycle."""


def interrupt(client: Client, lock: Lock, step: int, kind: type[BaseException]) -> bool:
    """Raise at one step of a lock cycle, check what is left, and return whether the cycle had that many steps."""
    bridge.call(client._inner._channel._direct._forget)  # what the idle timer would do after an interrupt
    without_loop(lambda: cycle(lock))
    error, raised = kind("from a handler"), None
    try:
        with signal_at(step, Mock(side_effect=error)) as stack, lock:
            pass
    except BaseException as caught:
        raised = caught
    # Python itself ignores errors in finalizers.
    assert raised is error or (raised is None and stack[:1] in ([], ["<genexpr>"])), (step, stack)
    if lock.held is not None:  # as with any context manager: just after entering, or just before leaving
        assert not {"_wait", "_release"} & set(stack), (step, stack)
        lock.release()
    until(lambda: not client.range("", prefix=True))
    return raised is error


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning", "ignore:coroutine .* never awaited")
def test_an_interrupt_anywhere_leaves_no_lock_or_lease(client: Client) -> None:
    rng = random.Random(0)
    kinds = [KeyboardInterrupt, TimeoutError, RuntimeError, SessionLostError]
    interrupted = [
        interrupt(client, Lock(client, "x", ttl=60, timeout=rng.choice([None, SECONDS])), step, rng.choice(kinds))
        for step in rng.sample(range(1, STEPS), 40)
    ]
    gc.collect()  # coroutines that never started warn now, and not in another test
    assert sum(interrupted) > 15


def test_waking_the_loop_does_not_swallow_a_handlers_error() -> None:
    loop = Mock(call_soon_threadsafe=Mock(side_effect=RuntimeError("from a handler")), is_closed=lambda: False)
    with (
        patch.object(background, "_background", Mock(wraps=background._background, started=(loop, None))),
        pytest.raises(RuntimeError, match="from a handler"),
    ):
        background.post(id, None)


def test_a_signal_handler_may_call_and_lock_anywhere(client: Client) -> None:
    def handle() -> None:
        cycle(Lock(client, "other", ttl=60))
        client.put("handled", "")

    without_loop(lambda: cycle(Lock(client, "x", ttl=60)))
    for step in random.Random(0).sample(range(1, STEPS), 40):
        with signal_at(step, handle):
            cycle(Lock(client, "x", ttl=60))
    (item,) = client.range("", prefix=True)
    assert item.version > 20
