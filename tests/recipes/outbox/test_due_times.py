"""How the relay converts a delay to the servers' time, with scripted clocks."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from recipes.integrations._outbox import transfer
from recipes.integrations._outbox.rows import Envelope


@pytest.mark.asyncio
async def test_slow_query_does_not_shift_a_due_time_if_the_clocks_agree(monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = 1000

    async def servers_now(client: object) -> float:
        return seconds

    async def read_clock_slowly(query: object) -> int:
        """Take ten seconds, and read the clock halfway through them."""
        nonlocal seconds
        seconds += 10
        return (seconds - 5) * 1000

    monkeypatch.setattr(transfer, "servers_now", servers_now)
    times = transfer.DueTimes(Mock(), Mock(call=read_clock_slowly), Mock())
    assert await times.due_ms(Mock(created_ms=990_000), Envelope("task", "mail", "", {}, delay=60)) == 1_050_000
