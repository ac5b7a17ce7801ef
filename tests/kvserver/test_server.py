"""A member in this process: how it starts."""

from __future__ import annotations

import asyncio
import logging
import threading
from pathlib import Path

import pytest

from kvserver import limits
from kvserver.config import Config
from kvserver.server import Server
from kvserver.storage.snapshot import SnapshotWriter
from kvserver.wire.frames import PREFACE, SETTINGS_MAX_CONCURRENT_STREAMS, parse_settings
from kvserver.wire.frames import settings as settings_frame
from recipes import Client
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX


class Listener(logging.Handler):
    """Waits for a line of the log."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self._text = text
        self.heard = asyncio.Event()

    def emit(self, record: logging.LogRecord) -> None:
        if self._text in record.getMessage():
            self.heard.set()


@pytest.mark.asyncio
async def test_member_logs_that_it_waits_for_a_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "WAITING_LOG_SECONDS", 0.01)
    here, other = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    config = Config(
        name="a",
        data_dir=str(tmp_path),
        listen_client_urls=("http://127.0.0.1:0",),
        listen_peer_urls=(here,),
        initial_advertise_peer_urls=(here,),
        initial_cluster=f"a={here},b={other}",
    )
    listener = Listener("no leader yet")
    logger = logging.getLogger("kvserver.server")
    logger.addHandler(listener)
    try:
        start = asyncio.create_task(Server(config).start())
        await listener.heard.wait()
        start.cancel()
        with pytest.raises(asyncio.CancelledError):
            await start
    finally:
        logger.removeHandler(listener)


@pytest.mark.parametrize(
    ("flags", "announced"),
    [({}, None), ({"max_concurrent_streams": 7}, 7), ({"max_concurrent_streams": 50_000}, 50_000)],
)
@pytest.mark.asyncio
async def test_server_announces_max_concurrent_streams_only_when_configured(
    tmp_path: Path, flags: dict[str, int], announced: int | None
) -> None:
    peer_url = f"http://127.0.0.1:{free_port()}"
    config = Config(
        data_dir=str(tmp_path),
        listen_client_urls=("http://127.0.0.1:0",),
        listen_peer_urls=(peer_url,),
        initial_advertise_peer_urls=(peer_url,),
        initial_cluster=f"default={peer_url}",
        **flags,  # type: ignore[arg-type]
    )
    async with Server(config) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", int(server.client_url.rpartition(":")[2]))
        writer.write(PREFACE + settings_frame(()))
        head = await reader.readexactly(9)
        values = dict(parse_settings(await reader.readexactly(int.from_bytes(head[:3], "big"))))
        assert values.get(SETTINGS_MAX_CONCURRENT_STREAMS) == announced
        writer.close()
        await writer.wait_closed()


@pytest.mark.asyncio
async def test_writes_continue_while_a_snapshot_waits_for_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a fast disk, small writes would otherwise run on the event loop, and never need the log's thread.
    monkeypatch.setattr("kvserver.limits.INLINE_WRITE_SECONDS_MAX", 0)
    is_waiting, may_continue = threading.Event(), threading.Event()
    commit = SnapshotWriter.commit

    def commit_later(writer: SnapshotWriter) -> object:
        is_waiting.set()
        may_continue.wait()
        return commit(writer)

    config = Config(data_dir=str(tmp_path), listen_client_urls=("http://127.0.0.1:0",), snapshot_count=10)
    async with Server(config) as server, Client(server.client_url, timeout=SECONDS_MAX) as kv:
        monkeypatch.setattr(SnapshotWriter, "commit", commit_later)
        try:
            while not is_waiting.is_set():
                await kv.put("key", "before")
            await kv.put("key", "during")
        finally:
            may_continue.set()
        assert (await kv.get("key")).text == "during"
