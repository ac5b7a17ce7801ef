"""Which writes the view of a template reports as changes."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Put, Session
from recipes.ctl.sidecar.view import Selection, StableView

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


async def test_write_is_a_change_if_it_alters_the_value_or_whether_the_key_has_a_lease(kv):
    users = Selection("users/", True)
    reported = asyncio.Queue()
    view = StableView(kv, lambda changes, _: reported.put_nowait(changes))
    async with Session(kv, ttl=600) as session:
        await kv.txn(then=[Put(f"users/{name}", "1") for name in ("same", "edited", "leased")])
        await view.read(users)
        await kv.txn(
            then=[Put("users/same", "1"), Put("users/edited", "2"), Put("users/leased", "1", lease=session.lease_id)]
        )
        changes = await reported.get()
        values = await view.read(users)
        await view.close()
    assert changes == {"users/edited": b"2", "users/leased": b"1"}
    assert values.leased == {"users/leased"}
