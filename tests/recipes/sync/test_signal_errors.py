"""An exception of a signal handler is not mistaken for a failure that the library handles itself."""

from __future__ import annotations

import errno
import signal
from collections.abc import Iterator
from unittest.mock import Mock, patch

import pytest

from recipes._core import telemetry
from recipes.client.transport import direct_connection
from recipes.client.transport.keepalive import KeepaliveHub
from recipes.discovery.routing.failures import Failure
from recipes.discovery.routing.retry_policy import Attempts
from tests.support.platforms import needs_signals

pytestmark = needs_signals


@pytest.fixture(autouse=True)
def _time_limit() -> Iterator[None]:
    def time_is_up(*_: object) -> None:
        raise TimeoutError(errno.ETIMEDOUT, "time limit")

    previous = signal.signal(signal.SIGUSR1, time_is_up)
    yield
    signal.signal(signal.SIGUSR1, previous)


def interrupt(*_: object) -> None:
    signal.raise_signal(signal.SIGUSR1)


def test_socket_write_does_not_mistake_a_signal_handlers_error_for_a_lost_connection() -> None:
    class Connection:
        def lost(self, error: Exception | None) -> None:
            raise AssertionError(error)

    connection = Connection()
    transport = direct_connection._Transport(Mock(send=interrupt), connection.lost)
    with pytest.raises(TimeoutError, match="time limit"):
        transport.write(b"request")


def test_trace_context_injection_does_not_swallow_a_signal_handlers_error() -> None:
    with (
        patch.object(telemetry, "tracer"),
        patch("opentelemetry.propagate.inject", interrupt),
        pytest.raises(TimeoutError, match="time limit"),
    ):
        telemetry.inject_context({})


def test_service_call_does_not_retry_a_wrapped_signal_handler_error() -> None:
    def send() -> None:
        try:
            interrupt()
        except TimeoutError as error:
            raise ConnectionError("connect timed out") from error

    class Call(Attempts):
        def classify(self, error: Exception) -> Failure:
            return Failure.CONNECT_FAILED

        def unavailable(self, message: str) -> Exception:
            return ConnectionError(message)

    upstream = Mock(error=None, key_header=None, declared_headers={})
    upstream.view._acquire.return_value = (Mock(address="127.0.0.1:1"), {})
    with pytest.raises(ConnectionError) as raised:
        send()
    assert not Call(upstream, True).prepare_retry(raised.value)


def test_lease_keepalive_does_not_mistake_a_signal_handlers_error_for_a_closed_event_loop() -> None:
    loop = Mock(call_soon_threadsafe=Mock(side_effect=RuntimeError("time limit")), is_closed=lambda: False)
    with pytest.raises(RuntimeError, match="time limit"):
        KeepaliveHub(Mock(), loop).add(Mock())
