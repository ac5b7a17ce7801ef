"""A disk that takes a write and then cannot make it durable: nobody may have seen what was written."""

from __future__ import annotations

import asyncio
import base64
import errno
import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from kvserver import limits
from kvserver.config import Config
from kvserver.errors import KvError, StartupError, StoppedError
from kvserver.proto.rpc_pb2 import AuthRoleAddRequest, CompactionRequest, PutRequest
from kvserver.server import Server
from kvserver.storage import OsFileSystem
from kvserver.storage.fs import OsFile
from recipes import Client
from recipes.errors import ClientError
from tests.kvserver.mvcc.sinks import Sink

pytestmark = [pytest.mark.slow, pytest.mark.guarantee]


class Disk(OsFileSystem):
    """The machine's disk, until it fails."""

    def __init__(self) -> None:
        self.failed = False
        self.refused = 0
        self.on_refusal: Callable[[], None] = lambda: None

    def open(self, path: str, *, create: bool = False, write: bool = False) -> OsFile:
        return _Unsyncable(super().open(path, create=create, write=write)._fd, self)


class _Unsyncable(OsFile):
    def __init__(self, fd: int, disk: Disk) -> None:
        super().__init__(fd)
        self._disk = disk

    def fdatasync(self) -> None:
        if self._disk.failed:
            self._disk.refused += 1
            self._disk.on_refusal()
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        super().fdatasync()


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the disk count as quick, however busy this machine is."""
    monkeypatch.setattr(limits, "INLINE_WRITE_SECONDS_MAX", 60.0)


@pytest.mark.asyncio
async def test_write_whose_fsync_fails_is_never_seen_by_readers_or_watchers(tmp_path: Path) -> None:
    disk = Disk()
    server = Server(Config(data_dir=str(tmp_path), listen_client_urls=("http://127.0.0.1:0",)), fs=disk)
    await server.start()
    seen: list[bytes] = []
    try:
        async with Client(server.client_urls[0], timeout=30) as writer, Client(server.client_urls[0]) as reader:
            told = asyncio.Event()

            async def watch() -> None:
                async with reader.watch("k") as events:
                    watching.set()
                    async for event in events:
                        seen.append(event.value)
                        told.set()

            watching = asyncio.Event()
            watcher = asyncio.create_task(watch())
            await watching.wait()
            # With a single client and a fast disk, the server starts to apply each write while its sync is still in
            # progress.
            for _ in range(20):
                await writer.put("k", "durable")
            await told.wait()
            disk.failed = True
            with pytest.raises(ClientError):
                await writer.put("k", "lost")
            assert disk.refused == 1
            with pytest.raises(StartupError, match="the disk failed"):
                await server.wait_closed()
            with pytest.raises(ClientError):
                await reader.get("k", serializable=True, timeout=1)
            watcher.cancel()
            await asyncio.gather(watcher, return_exceptions=True)
    finally:
        await server.stop()
    assert set(seen) == {b"durable"}


@pytest.mark.asyncio
async def test_write_whose_fsync_fails_during_shutdown_is_never_seen_by_readers(tmp_path: Path) -> None:
    disk = Disk()
    server = Server(Config(data_dir=str(tmp_path), listen_client_urls=("http://127.0.0.1:0",)), fs=disk)
    await server.start()
    reader, writer = await asyncio.open_connection(*server.client_url.removeprefix("http://").split(":"))
    results: list[bytes | KvError] = []
    try:
        async with Client(server.client_url) as client:
            for _ in range(20):
                await client.put("k", "durable")
        body = json.dumps({"key": base64.b64encode(b"k").decode(), "serializable": True})
        read = f"POST /v3/kv/range HTTP/1.1\r\nHost: h\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        writer.write(read)
        assert base64.b64encode(b"durable") in await reader.readuntil(b"}]")
        disk.failed = True
        # Send a read at the moment the sync fails, so that it is waiting when the server next polls its sockets.
        disk.on_refusal = lambda: writer.write(read)
        stopped = asyncio.create_task(server.stop())
        put = PutRequest(key=b"k", value=b"lost")
        server.service.put(put.SerializeToString(), put, results.append)
        await stopped
        try:
            told = await reader.read()
        except ConnectionError:
            told = b""
    finally:
        writer.close()
        await server.stop()
    assert disk.refused == 1
    assert isinstance(results[0], KvError)
    assert base64.b64encode(b"lost") not in told


@pytest.mark.asyncio
@pytest.mark.parametrize("beside", ["a compaction", "a change of rights"])
async def test_changes_stay_invisible_and_unacknowledged_when_their_sync_fails(tmp_path: Path, beside: str) -> None:
    disk, sink, noticed = Disk(), Sink(), []
    server = Server(Config(data_dir=str(tmp_path), listen_client_urls=("http://127.0.0.1:0",)), fs=disk)
    await server.start()
    try:
        service = server.service
        put = PutRequest(key=b"k")
        await service.call(service.change_auth, "RoleAdd", AuthRoleAddRequest(name="durable"))
        await service.call(service.put, put.SerializeToString(), put)
        service.watch_stream(sink).watch(b"k")
        service.users.reauthorize_all = lambda: noticed.append("streams were judged")
        disk.failed = True
        service.put(put.SerializeToString(), put, noticed.append)
        if beside == "a compaction":
            compaction = CompactionRequest(revision=2)
            service.compact(compaction.SerializeToString(), compaction, noticed.append)
        else:
            service.change_auth("RoleAdd", AuthRoleAddRequest(name="lost"), noticed.append)
        with pytest.raises(StartupError, match="the disk failed"):
            await server.wait_closed()
    finally:
        await server.stop()
    assert not sink.deliveries
    assert {type(result) for result in noticed} == {StoppedError}
