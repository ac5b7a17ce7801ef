"""A network that loses the response to one request, or delivers that request late."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from kvserver.errors import Code
from recipes import OutcomeUnknownError
from recipes.client.transport.channel import Channel

Deliver = Callable[[], Awaitable[bytes]]


def lose_response(
    monkeypatch: pytest.MonkeyPatch, containing: bytes, meanwhile: Callable[[Deliver], Awaitable[object]]
) -> list[Deliver]:
    """Fail the first request that contains some bytes with an unknown outcome, after ``meanwhile(deliver)``.

    The request reaches the server only when ``deliver`` is called. The returned list gets that function too.
    """
    original = Channel.unary
    lost: list[Deliver] = []

    async def unary(self: Channel, path: bytes, message: bytes, *args: Any, **options: Any) -> bytes:
        if lost or containing not in message:
            return await original(self, path, message, *args, **options)
        lost.append(lambda: original(self, path, message, *args, **options))
        await meanwhile(lost[0])
        raise OutcomeUnknownError(Code.UNAVAILABLE, "the response was lost")

    monkeypatch.setattr(Channel, "unary", unary)
    return lost
