"""Every transport and every kind of large response shares the response budget of a running server."""

from __future__ import annotations

import asyncio
import socket
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, aclosing
from pathlib import Path
from unittest.mock import create_autospec

import orjson
import pytest
import pytest_asyncio

from kvserver import limits, server
from kvserver.config import Config
from kvserver.mvcc.store import Store
from kvserver.proto.rpc_pb2 import RangeRequest, WatchCreateRequest, WatchRequest
from kvserver.response_budget import Charge, ResponseBudget
from recipes import Client, ClientError, Get, Put
from tests.support.clock import Clock
from tests.support.stalled import stalled_http1, stalled_http2
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.release]

MIB = 1 << 20
LIMIT_BYTES = 4 * MIB
KEYS = 400
VALUE = b"v" * 25_000
"""The keys take 10 MB: more than the budget, and more than the kernel buffers for a connection."""

RANGE = RangeRequest(key=b"k/", range_end=b"k0")
JSON_RANGE = {"key": b64encode(b"k/").decode(), "range_end": b64encode(b"k0").decode()}
WATCH = WatchRequest(create_request=WatchCreateRequest(key=b"k/", range_end=b"k0", start_revision=1))
JSON_WATCH = {"create_request": {**JSON_RANGE, "start_revision": 1}}


class Node:
    """A server whose budget has a manual clock, and a client."""

    def __init__(self, running: server.Server, timer: Clock, kv: Client) -> None:
        self.service = running.service
        self.budget = running.service.responses
        self.port = int(running.client_url.rpartition(":")[2])
        self.timer = timer
        self.kv = kv
        self.held = Charge(self.budget)

    async def fill(self) -> None:
        for first in range(0, KEYS, 20):
            await self.kv.txn(then=[Put(f"k/{number:03d}", VALUE) for number in range(first, first + 20)])

    def exhaust(self) -> Charge:
        self.held.resize(LIMIT_BYTES)
        return self.held

    async def pass_time_until(self, condition: Callable[[], object]) -> None:
        def tick() -> object:
            self.timer.advance(limits.RESPONSE_TICK_SECONDS)
            return condition()

        await eventually(tick)


@pytest_asyncio.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    timer = Clock()

    def call_later(seconds: float, callback: Callable[[], None]) -> None:
        if seconds:
            timer.call_later(seconds, callback)
        else:
            asyncio.get_running_loop().call_soon(callback)

    monkeypatch.setattr(server, "_response_budget", lambda settings: ResponseBudget(LIMIT_BYTES, call_later))
    config = Config(data_dir=str(tmp_path / "data"), listen_client_urls=("http://127.0.0.1:0",))
    async with server.Server(config) as running, Client(running.client_url, timeout=60) as kv:
        node = Node(running, timer, kv)
        await node.fill()
        yield node
        node.held.release()
        await eventually(lambda: node.budget.used_bytes == node.budget.waiting == 0)


async def _range_stream(node: Node) -> None:
    async for _ in node.service.range_stream(RANGE):
        pass


async def _backup(node: Node) -> None:
    async for _ in node.service.snapshot():
        pass


async def _get_large_value(node: Node) -> None:
    await node.kv.put("large", 4 * VALUE)
    await node.kv.get("large")


async def _watch_history(node: Node) -> None:
    revisions = []
    async with node.kv.watch("k/", prefix=True, start_revision=1) as watch:
        async for event in watch:
            revisions.append(event.revision)
            if len(revisions) == KEYS:
                break
    assert revisions == sorted(revisions)


LARGE: dict[str, Callable[[Node], Awaitable[object]]] = {
    "range": lambda node: node.kv.range("k/", prefix=True),
    "range of few keys": lambda node: node.kv.range("k/", prefix=True, limit=10),
    "get": _get_large_value,
    "read-only txn": lambda node: node.kv.txn(then=[Get("k/", prefix=True)]),
    "read-only txn of few keys": lambda node: node.kv.txn(then=[Get("k/000"), Get("k/001")]),
    "writing txn": lambda node: node.kv.txn(then=[Put("x", "1"), Get("k/", prefix=True)]),
    "delete": lambda node: node.kv.delete("k/", prefix=True, previous=True),
    "range stream": _range_stream,
    "backup": _backup,
    "watch": _watch_history,
}


@pytest.mark.parametrize("name", LARGE)
async def test_large_response_waits_for_free_response_memory_without_blocking_small_calls(
    node: Node, name: str
) -> None:
    held = node.exhaust()
    call = asyncio.ensure_future(LARGE[name](node))
    await eventually(lambda: node.budget.waiting)
    lease = await node.kv.grant_lease(60)
    await node.kv.keep_lease_alive(lease)
    await node.kv.put("small", "1")
    assert (await node.kv.range("k/", prefix=True, limit=1)).count == KEYS
    assert (await node.kv.range("k/", prefix=True, keys_only=True, limit=100)).count == KEYS
    assert not call.done()
    held.release()
    await call


async def test_page_in_a_read_only_txn_is_read_once(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    for first in range(0, 5000, 100):
        await node.kv.txn(then=[Put(f"topic/{number}", "") for number in range(first, first + 100)])
    read = create_autospec(Store.range_slices, side_effect=Store.range_slices)
    monkeypatch.setattr(Store, "range_slices", read)
    result = await node.kv.txn(then=[Get("topic/", prefix=True, sort_by="mod", limit=2000), Get("floor")])
    assert len(result.range(0)) == 2000
    assert [call.args[1] for call in read.call_args_list].count(b"topic/") == 1


async def test_txn_that_times_out_waiting_for_the_response_budget_is_not_applied(node: Node) -> None:
    held = node.exhaust()
    call = asyncio.ensure_future(LARGE["writing txn"](node))
    await node.pass_time_until(call.done)
    with pytest.raises(ClientError, match="too many requests"):
        await call
    assert await node.kv.get("x") is None
    held.release()


@pytest.mark.parametrize("name", ["range", "watch"])
async def test_client_call_succeeds_after_a_response_budget_timeout(node: Node, name: str) -> None:
    held = node.exhaust()
    call = asyncio.ensure_future(LARGE[name](node))
    await node.pass_time_until(lambda: node.budget.rejections)
    held.release()
    await call


@pytest.mark.parametrize("name", ["range", "range stream", "backup", "watch"])
async def test_call_cancelled_while_waiting_for_response_memory_leaves_the_wait_queue(node: Node, name: str) -> None:
    held = node.exhaust()
    call = asyncio.ensure_future(LARGE[name](node))
    await eventually(lambda: node.budget.waiting)
    call.cancel()
    await asyncio.wait([call])
    held.release()
    await node.pass_time_until(lambda: not node.budget.waiting)
    assert (await node.kv.range("k/", prefix=True)).count == KEYS


async def test_cancelled_watch_stops_waiting_for_memory_and_its_stream_serves_the_next_one(node: Node) -> None:
    node.exhaust()
    async with node.kv.watch("k/", prefix=True, start_revision=1):
        await eventually(lambda: node.budget.waiting)
    await eventually(lambda: not node.budget.waiting)
    async with node.kv.watch("small") as watch:
        await node.kv.put("small", "1")
        assert (await anext(watch)).key == "small"


@pytest.mark.parametrize("write", [[], [Put("x", "1")]])
async def test_txn_whose_response_exceeds_the_memory_budget_is_rejected(node: Node, write: list[Put]) -> None:
    with pytest.raises(ClientError, match="the response would take 28 MiB, but the memory budget allows 9 MiB"):
        await node.kv.txn(then=[*write, *[Get("k/", prefix=True)] * 3])
    assert await node.kv.get("x") is None


def _grpc(path: str, body: bytes, **options: int) -> Callable[[int], socket.socket]:
    return lambda port: stalled_http2(port, f"/etcdserverpb.{path}", body, **options)  # type: ignore[arg-type]


STALLED: dict[str, Callable[[int], socket.socket]] = {
    "range": _grpc("KV/Range", RANGE.SerializeToString()),
    "range, full socket": _grpc("KV/Range", RANGE.SerializeToString(), window=1 << 30),
    "range stream": _grpc("KV/RangeStream", RANGE.SerializeToString()),
    "backup": _grpc("Maintenance/Snapshot", b""),
    "watch": _grpc("Watch/Watch", WATCH.SerializeToString(), half_close=False),
    "JSON range": lambda port: stalled_http1(port, "/v3/kv/range", JSON_RANGE),
    "JSON range, general path": lambda port: stalled_http1(port, "/v3/kv/range", JSON_RANGE, keep_alive=False),
    "JSON range, HTTP/2": lambda port: stalled_http2(port, "/v3/kv/range", orjson.dumps(JSON_RANGE), is_json=True),
    "JSON watch": lambda port: stalled_http1(port, "/v3/watch", JSON_WATCH),
    "JSON watch, HTTP/2": lambda port: stalled_http2(port, "/v3/watch", orjson.dumps(JSON_WATCH), is_json=True),
    "JSON backup": lambda port: stalled_http1(port, "/v3/maintenance/snapshot", {}),
}


async def _until_stalled(node: Node) -> None:
    """Wait until a stalled client holds much, and the server has nothing more to do for it."""
    seen: list[int] = []

    async def is_stalled() -> bool:
        # This round trip gives the server time to run its queued jobs.
        await node.kv.maintenance.hash_kv(f"127.0.0.1:{node.port}")
        seen.append(node.budget.used_bytes)
        return seen[-1] > MIB and seen[-5:] == [seen[-1]] * 5

    await eventually(is_stalled)


@pytest.mark.parametrize("name", STALLED)
async def test_closed_connection_releases_its_response_budget(node: Node, name: str) -> None:
    with STALLED[name](node.port):
        await _until_stalled(node)
    await eventually(lambda: node.budget.used_bytes == 0)


@pytest.mark.parametrize("name", STALLED)
async def test_stalled_client_is_evicted_to_free_memory_for_a_waiting_response(node: Node, name: str) -> None:
    with STALLED[name](node.port):
        await _until_stalled(node)
        call = asyncio.ensure_future(LARGE["range"](node))
        await node.pass_time_until(lambda: node.budget.evictions)
        await node.pass_time_until(call.done)
        await call


async def test_stalled_watchers_stay_within_the_response_budget(node: Node) -> None:
    with ExitStack() as sockets:
        for _ in range(20):
            sockets.enter_context(STALLED["watch"](node.port))
        await eventually(lambda: node.budget.waiting)
        await _until_stalled(node)
        assert node.budget.used_bytes <= LIMIT_BYTES


async def test_open_snapshot_stream_counts_the_compacted_records_it_holds_as_response_memory(node: Node) -> None:
    async with aclosing(node.service.snapshot()) as pieces:
        await anext(pieces)
        await node.fill()
        node.timer.advance(1)
        assert node.budget.used_bytes < MIB
        await node.kv.compact((await node.kv.range("none")).revision, physical=True)
        node.timer.advance(1)
        assert node.budget.used_bytes > KEYS * len(VALUE)


@pytest.mark.parametrize(("policy", "limit_bytes"), [("auto", 20 * MIB), ("etcd", 0)])
async def test_response_memory_limit_is_derived_from_the_memory_budget_and_space_policy_settings(
    tmp_path: Path, policy: str, limit_bytes: int
) -> None:
    config = Config(
        data_dir=str(tmp_path / "data"),
        listen_client_urls=("http://127.0.0.1:0",),
        memory_budget_bytes=164 * MIB,
        space_policy=policy,
    )
    async with server.Server(config) as running:
        assert running.service.responses.limit_bytes == limit_bytes
