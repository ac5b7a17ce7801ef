"""One of three members holds something else than the others: it is found, named, and does not start again."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from kvserver.config import Config
from kvserver.errors import CorruptError, StartupError
from kvserver.proto import rpc_pb2 as pb
from kvserver.server import Server
from tests.support.processes import free_port
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.processes]

CLIENTS = ("http://127.0.0.1:0",)


@asynccontextmanager
async def three_members(path: Path, **flags: object) -> AsyncIterator[list[Server]]:
    """Three members in this process."""
    urls = {name: f"http://127.0.0.1:{free_port()}" for name in ("a", "b", "c")}
    servers = [
        Server(
            Config(
                name=name,
                data_dir=str(path / name),
                listen_client_urls=CLIENTS,
                listen_peer_urls=(url,),
                initial_advertise_peer_urls=(url,),
                initial_cluster=",".join(f"{other}={urls[other]}" for other in urls),
                **flags,  # type: ignore[arg-type]
            )
        )
        for name, url in urls.items()
    ]
    async with AsyncExitStack() as stack:
        for server in servers:
            stack.push_async_callback(server.stop)
        await asyncio.gather(*(server.start() for server in servers))
        yield servers


async def put(server: Server, value: bytes) -> None:
    request = pb.PutRequest(key=b"k", value=value)
    await server.service.call(server.service.put, request.SerializeToString(), request)


def corrupt(server: Server) -> None:
    """Change a member's state behind the log's back."""
    server.service._store.put(b"nobody asked for this", b"")


def alarmed(server: Server) -> list[int]:
    """Whom the alarm CORRUPT names."""
    return [alarm.memberID for alarm in server.service._machine.alarms() if alarm.alarm == pb.CORRUPT]


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "flags", [{"corrupt_check_time": 0.1}, {"compact_hash_check": True, "compact_hash_check_time": 0.1}]
)
async def test_data_corruption_raises_an_alarm_that_names_the_member_and_blocks_writes(
    tmp_path: Path, flags: dict[str, object], caplog: pytest.LogCaptureFixture
) -> None:
    async with three_members(tmp_path, **flags) as servers:
        bad = next(server for server in servers if server.service.leader_id != server.service.member_id)
        await put(servers[0], b"1")
        await eventually(lambda: all(server.service._store.revision == 2 for server in servers))
        with caplog.at_level(logging.CRITICAL):
            # Write to the stores directly. A put request could fail if the periodic check raised its alarm first.
            for server in servers:
                server.service._store.put(b"k", b"corrupt" if server is bad else b"2")
            if "compact_hash_check" in flags:
                compaction = pb.CompactionRequest(revision=2)
                await servers[0].service.call(servers[0].service.compact, compaction.SerializeToString(), compaction)
            await eventually(lambda: all(alarmed(server) for server in servers))
        assert alarmed(servers[0]) == [bad.service.member_id]
        assert f"member {bad.service.member_id:x} differs from the others" in caplog.text
        good = next(server for server in servers if server is not bad)
        with pytest.raises(CorruptError):
            await put(good, b"3")
        # To recover, remove the corrupt member and then clear the alarm.
        service = good.service
        await service.call(service.member_remove, pb.MemberRemoveRequest(ID=bad.service.member_id))
        disarm = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, memberID=bad.service.member_id, alarm=pb.CORRUPT)
        await service.call(service.alarm, disarm)
        await put(good, b"3")


@pytest.mark.asyncio
async def test_corrupt_member_fails_the_initial_corruption_check_on_restart(tmp_path: Path) -> None:
    async with three_members(tmp_path, initial_corrupt_check=True) as servers:
        bad, good = servers[0], servers[1]
        await put(bad, b"1")
        corrupt(bad)
        await put(bad, b"2")
        # Defragmenting saves a snapshot, so the corrupt state survives the restart.
        await bad.service.call(bad.service.defragment, pb.DefragmentRequest())
        for server in (good, bad):
            await server.stop()
        await good.start()
        with pytest.raises(StartupError, match="the members' hashes disagree"):
            await bad.start()
        await put(good, b"3")
