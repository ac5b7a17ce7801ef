"""Watches and renewals continue after the server has ended their stream with "too many requests"."""

from __future__ import annotations

import pytest

from kvserver.api import lease, watch
from kvserver.errors import TooManyRequestsError
from recipes import Session
from recipes.testing import EmbeddedNode
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.asyncio


def end_stream_at(monkeypatch, handler, message_number):
    """End the stream that gets this message, counted over all streams. Return the streams of all later messages."""
    on_message = handler.on_message
    earlier, later = [], []

    def receive(call, message):
        (later if len(earlier) == message_number else earlier).append(call.stream)
        if len(earlier) == message_number and not later:
            call.end(TooManyRequestsError())
        else:
            on_message(call, message)

    monkeypatch.setattr(handler, "on_message", receive)
    return later


async def test_open_and_new_watches_miss_no_event(monkeypatch):
    later = end_stream_at(monkeypatch, watch.WatchCall, 2)
    async with EmbeddedNode() as node, node.client() as kv, kv.watch("old") as old, kv.watch("new") as new:
        assert len(later) >= 2
        for key, events in (("old", old), ("new", new)):
            await kv.put(key, "value")
            assert (await events.next(timeout=SECONDS_MAX)).text == "value"


async def test_session_is_renewed_on_a_new_stream(monkeypatch):
    later = end_stream_at(monkeypatch, lease.KeepAliveCall, 1)
    async with EmbeddedNode() as node, node.client() as kv, Session(kv, ttl=4) as session:
        await eventually(lambda: later)
        assert not later[0].closed
        assert not session.lost.is_set()
