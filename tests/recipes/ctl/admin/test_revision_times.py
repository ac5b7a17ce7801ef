"""The revision that ``kvctl undelete`` chooses for a time between two of the server's samples."""

from __future__ import annotations

import pytest

from kvserver.proto.times_pb2 import Bracket, LocateResponse, Sighting
from recipes import Client
from recipes.ctl.operations.undelete import lost_keys
from recipes.ctl.operations.undelete.revision_times import sighting_at
from tests.recipes.conftest import not_through_proxy

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio,
    not_through_proxy("does not answer progress requests"),
    pytest.mark.one_server_suffices,
]


@pytest.mark.parametrize("watches_all_keys", [False, True], ids=["watch of the prefix", "watch of all keys"])
@pytest.mark.parametrize(("written", "certain_until_ms"), [("other", 1500), ("app/size", 1000)])
async def test_state_is_certain_until_the_given_time_only_if_the_prefix_did_not_change(
    kv, endpoint, namespace, monkeypatch, written, certain_until_ms, watches_all_keys
):
    if watches_all_keys:
        monkeypatch.setattr(lost_keys, "reports_progress", lambda version: False)
    earlier = Sighting(unix_ms=1000, revision=(await kv.put("app/size", "1")).revision)
    later = Sighting(unix_ms=2000, revision=(await kv.put(written, "2")).revision)
    located = LocateResponse(of_moment=[Bracket(earlier=earlier, later=later)])
    async with Client(endpoint, timeout=30) as client:
        found = await sighting_at(client, f"{namespace}app/".encode(), 1.5, located)
    assert (found.revision, found.unix_ms) == (earlier.revision, certain_until_ms)
