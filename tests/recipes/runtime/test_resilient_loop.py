"""The loop of the library's threads under interrupts and mocks."""

from __future__ import annotations

import errno
import sys
import threading
import time
from collections.abc import Iterator
from unittest.mock import Mock, patch

import pytest

from recipes._runtime.event_loops.resilient_loop import RESTART_SECONDS, ResilientLoop


@pytest.fixture
def loop() -> Iterator[ResilientLoop]:
    loop = ResilientLoop()
    yield loop
    loop.close()


@pytest.mark.parametrize("error", [TimeoutError("time limit"), TimeoutError(errno.ETIMEDOUT, "time limit")])
def test_background_event_loop_wakeup_propagates_an_os_error_from_a_signal_handler(
    loop: ResilientLoop, error: OSError
) -> None:
    with patch.object(loop, "_csock", Mock(send=Mock(side_effect=error))), pytest.raises(TimeoutError):
        loop.call_soon_threadsafe(loop.stop)


def test_background_event_loop_runs_a_callback_although_its_wakeup_socket_is_full(loop: ResilientLoop) -> None:
    with patch.object(loop, "_csock", Mock(send=Mock(side_effect=BlockingIOError))):
        loop.call_soon_threadsafe(loop.stop)
    loop.run_until_stopped()


@pytest.mark.skipif(sys.platform == "win32", reason="the proactor reads its wakeups in another way")
def test_background_event_loop_discards_its_wakeups_and_tolerates_a_spurious_one(loop: ResilientLoop) -> None:
    for _ in range(3):
        loop.call_soon_threadsafe(loop.stop)
    loop.run_forever()
    with pytest.raises(BlockingIOError):
        loop._ssock.recv(1)
    loop._read_from_self()


def test_background_event_loop_timers_ignore_a_mocked_monotonic_clock(loop: ResilientLoop) -> None:
    clock = Mock(side_effect=[])
    real = time.monotonic
    thread = threading.get_ident()

    def monotonic() -> float:
        """Spare the other threads of this process, such as an embedded node that other tests share."""
        return clock() if threading.get_ident() == thread else real()

    with patch("time.monotonic", monotonic):
        loop.call_later(0.001, loop.stop)
        loop.run_forever()
    clock.assert_not_called()


def test_background_event_loop_resumes_after_a_callback_raises_system_exit(
    loop: ResilientLoop, caplog: pytest.LogCaptureFixture
) -> None:
    later = Mock(side_effect=loop.stop)
    loop._sleep = Mock()
    loop.call_soon(sys.exit)
    loop.call_soon(later)
    loop.run_until_stopped()
    later.assert_called_once()
    loop._sleep.assert_called_once_with(RESTART_SECONDS)
    assert "resuming it" in caplog.text
