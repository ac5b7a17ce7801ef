"""How a server's status becomes the store's space."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from kvserver.proto.rpc_pb2 import ResponseHeader, StatusResponse
from kvserver.proto.space_pb2 import SpaceStatus
from recipes._core.store_quota import StoreSpace, store_space


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("quota", "live", "space"),
    [
        pytest.param(1000, 30, StoreSpace(1000, 30, False, 7), id="kvserver"),
        pytest.param(1000, 0, StoreSpace(1000, 500, True, 7, 600), id="etcd"),
        pytest.param(1, 0, StoreSpace(1, 500, True, 7, 600), id="smallest quota"),
        pytest.param(0, 0, StoreSpace(revision=7), id="quota is not reported"),
        pytest.param(-1, 0, StoreSpace(revision=7), id="quota is disabled"),
    ],
)
async def test_space_is_the_live_data_if_reported_and_unknown_without_a_quota(quota, live, space) -> None:
    status = StatusResponse(header=ResponseHeader(revision=7), dbSizeQuota=quota, dbSizeInUse=500, dbSize=600)
    status.MergeFromString(SpaceStatus(live_bytes=live).SerializeToString())
    client = AsyncMock()
    client.rpc.maintenance.status.return_value = status
    assert await store_space(client) == space
