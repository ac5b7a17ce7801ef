"""An unexpected exception in a task of a peer's connections is logged when it happens."""

from __future__ import annotations

from contextlib import closing
from unittest.mock import AsyncMock, Mock

import pytest

from kvserver.peer import outgoing
from tests.support.waiting import eventually


@pytest.mark.asyncio
async def test_failures_of_the_urgent_connection_and_of_a_move_are_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(outgoing, "take_socket", Mock())
    monkeypatch.setattr(outgoing, "_Link", Mock())
    dial = AsyncMock(side_effect=[Mock(), RuntimeError("urgent"), RuntimeError("move")])
    others = {name: Mock() for name in ("clock", "rng", "on_removed", "on_gone", "on_duplicate", "on_connected")}
    with closing(outgoing.Outgoing(1, ("http://old.test:1",), dial=dial, **others)) as peer:
        await eventually(lambda: "RuntimeError: urgent" in caplog.text)
        peer.move(("http://new.test:1",))
        await eventually(lambda: "RuntimeError: move" in caplog.text)
    caplog.clear()
