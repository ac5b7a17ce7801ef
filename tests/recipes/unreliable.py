"""A network that loses the response to one request, or delivers that request late."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from kvserver.errors import Code
from recipes import OutcomeUnknownError
from tests.support.interceptor import Request, intercept

Deliver = Callable[[], Awaitable[bytes]]


def lose_response(
    monkeypatch: pytest.MonkeyPatch, containing: bytes, meanwhile: Callable[[Deliver], Awaitable[object]]
) -> list[Deliver]:
    """Fail the first request that contains some bytes with an unknown outcome, after ``meanwhile(deliver)``.

    The request reaches the server only when ``deliver`` is called. The returned list gets that function too.
    """
    lost: list[Deliver] = []

    async def handle(request: Request) -> bytes:
        if lost or containing not in request.message:
            return await request.send()
        lost.append(request.send)
        await meanwhile(request.send)
        raise OutcomeUnknownError(Code.UNAVAILABLE, "the response was lost")

    intercept(monkeypatch, None, handle)
    return lost
