"""A listener's failure is logged, unless the library itself is ending the listener's thread at exit."""

from unittest.mock import Mock

import pytest

from recipes.sync import _user_functions


@pytest.mark.parametrize(
    ("error", "is_exiting", "is_logged"),
    [
        (SystemExit, True, False),
        (SystemExit, False, True),
        (ValueError, True, True),
        (KeyboardInterrupt, True, True),
    ],
)
def test_failure_of_a_listener_is_logged(monkeypatch, caplog, error, is_exiting, is_logged):
    def listener():
        raise error

    monkeypatch.setattr(_user_functions, "is_process_exiting", lambda: is_exiting)
    monkeypatch.setattr(_user_functions, "forward_exit", forward := Mock())
    executor = _user_functions.SerialExecutor(listener)
    executor._calls.append(())
    executor.call_next()
    assert (f"the listener {listener.__qualname__} failed" in caplog.text) == is_logged
    assert forward.called == is_logged
