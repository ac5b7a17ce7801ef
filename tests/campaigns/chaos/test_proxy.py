"""The chaos proxy really drops responses and delivers requests late."""

from __future__ import annotations

import pytest

from recipes import Client, OutcomeUnknownError
from recipes.testing import EmbeddedNode
from tests.campaigns.chaos.proxy import DROPPED, LATE, Fault, Proxy
from tests.support.waiting import SECONDS_MAX, eventually


@pytest.mark.asyncio
@pytest.mark.parametrize("kind", [DROPPED, LATE])
async def test_chaos_proxy_delivers_a_matching_request_without_its_response(kind: str) -> None:
    async with (
        EmbeddedNode() as node,
        Proxy([node.endpoint]) as proxy,
        Client(proxy.endpoints, timeout=SECONDS_MAX) as kv,
    ):
        proxy.armed[b"hit"] = Fault(kind, b"hit", 0.1)
        await kv.put("spared", "")
        with pytest.raises(OutcomeUnknownError):
            await kv.put("hit", "")
        await eventually(lambda: kv.get("hit"))
        assert proxy.injected == {kind: 1}
