"""Bounds the memory of the stream messages that wait for an authorization.

A member catches up with the leader before it denies a request, and the later messages of that stream wait meanwhile. A
client can send much faster than that. A stream with a backlog is therefore paused by flow control, which limits the
backlog to about one window. That is not always enough: many streams can wait at the same time, messages can be
compressed, and the JSON gateway cannot pause a stream. As a last resort, the stream with the largest backlog is ended.
"""

from __future__ import annotations

from sys import getsizeof
from typing import Protocol

from kvserver import limits
from kvserver.errors import KvError, TooManyRequestsError


class WaitingCall(Protocol):
    """A streaming call whose messages wait for an authorization."""

    def end(self, error: KvError) -> None:
        """Drop the waiting messages, call :meth:`StreamBacklogs.forget`, and end the call with an error."""


class StreamBacklogs:
    """The sizes of the backlogs of all streams of a member."""

    def __init__(self) -> None:
        self._bytes_by_call: dict[WaitingCall, int] = {}
        self._total_bytes = 0

    def add(self, call: WaitingCall, message: bytes) -> None:
        """Count a message that must wait. If the total exceeds the limit, end the call with the largest backlog."""
        size = getsizeof(message)
        self._bytes_by_call[call] = self._bytes_by_call.get(call, 0) + size
        self._total_bytes += size
        if self._total_bytes > limits.STREAM_BACKLOGS_BYTES_MAX:
            largest = max(self._bytes_by_call, key=self._bytes_by_call.__getitem__)
            largest.end(TooManyRequestsError())

    def remove(self, call: WaitingCall, message: bytes) -> None:
        """Stop counting a message that no longer waits."""
        size = getsizeof(message)
        self._bytes_by_call[call] -= size
        self._total_bytes -= size

    def forget(self, call: WaitingCall) -> None:
        """Stop counting all messages of a call that has a backlog."""
        self._total_bytes -= self._bytes_by_call.pop(call)
