"""The tracebacks that are stored with failed attempts."""

from collections.abc import Callable

import pytest

from recipes._core.handlers.tracebacks import TRACEBACK_CHARS_MAX, format_traceback
from recipes._runtime.callables import call_inline


def traceback_of(function: Callable[[], object]) -> str:
    try:
        call_inline(function)
    except Exception as error:
        return format_traceback(error.with_traceback(error.__traceback__.tb_next))
    pytest.fail("the function did not raise")


def test_stored_traceback_starts_at_the_handler_and_omits_local_variables():
    def charge():
        password = "swordfish".upper()
        return 1 + connect(password)

    def connect(password):
        raise ConnectionError(len(password))

    lines = traceback_of(charge).splitlines()

    assert lines[0] == "Traceback (most recent call last):"
    assert lines[1].endswith("in charge")
    assert lines[-1] == "ConnectionError: 9"
    assert "SWORDFISH" not in "".join(lines)
    assert "^" not in "".join(lines)


def test_stored_traceback_keeps_its_frames_despite_a_long_error_message():
    def parse():
        raise ValueError("x" * 1_000_000)

    text = traceback_of(parse)

    assert len(text) <= TRACEBACK_CHARS_MAX
    assert "in parse" in text
    assert "ValueError: xxx" in text


def test_truncated_traceback_keeps_the_root_cause_and_the_final_error():
    def wrap(depth=100):
        if not depth:
            raise OSError("root cause")
        try:
            wrap(depth - 1)
        except Exception as error:
            raise RuntimeError(f"layer {depth}") from error

    text = traceback_of(wrap)

    assert len(text) == TRACEBACK_CHARS_MAX
    assert "OSError: root cause" in text
    assert text.endswith("RuntimeError: layer 100")


def test_format_traceback_handles_broken_exceptions_and_lone_surrogates():
    class BrokenError(Exception):
        def __str__(self):
            raise TypeError

        def __getattr__(self, name):
            raise KeyError(name)

    assert "BrokenError" in format_traceback(BrokenError())
    assert format_traceback(OSError("\udcff")) == "OSError: \\udcff"
