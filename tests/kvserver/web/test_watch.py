"""Watches over JSON, on a node."""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from pathlib import Path

import pytest

from kvserver.api.watch import COPIED_BYTES_MAX
from kvserver.config import Config
from kvserver.config.flag_parsing import address_of
from kvserver.server import Server
from tests.kvserver.web.support import Raw


def create(watch_id: int) -> bytes:
    return json.dumps({"create_request": {"key": "aw==", "watch_id": watch_id}}).encode()


async def results(client: Raw, count: int) -> list[dict[str, object]]:
    """Read so many messages of a streamed answer."""
    lines = b""
    while lines.count(b"\n") < count:
        lines += await client.chunk()
    return [json.loads(line)["result"] for line in lines.splitlines()]


@pytest.mark.asyncio
@pytest.mark.parametrize("watches", [1, 2])
@pytest.mark.parametrize("value_bytes", [5, COPIED_BYTES_MAX + 1])
async def test_put_event_reaches_every_watch_multiplexed_on_one_http_json_stream(
    tmp_path: Path, watches: int, value_bytes: int
) -> None:
    config = Config(
        data_dir=str(tmp_path / "data"),
        listen_client_urls=("http://127.0.0.1:0",),
        advertise_client_urls=("http://127.0.0.1:1",),
        listen_peer_urls=(f"unix://{tmp_path}/peer",),
    )
    value = b64encode(bytes(value_bytes)).decode()
    async with Server(config) as server:
        port = address_of(server.client_url).port
        watcher, writer = [Raw(*await asyncio.open_connection("127.0.0.1", port)) for _ in range(2)]
        body = b"".join(create(number) for number in range(5, 5 + watches))
        await watcher.send(b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(body) + body)
        assert (await watcher.head())[0] == 200
        assert all(result["created"] for result in await results(watcher, watches))

        put = json.dumps({"key": "aw==", "value": value}).encode()
        assert (await writer.request("POST", "/v3/kv/put", put)).status == 200
        told = {}
        for result in await results(watcher, watches):
            (event,) = result["events"]  # type: ignore[misc]
            told[result["watch_id"]] = event["kv"]["value"]
        assert told == {str(number): value for number in range(5, 5 + watches)}
        await watcher.close()
        await writer.close()
