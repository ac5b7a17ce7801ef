"""Snapshots between members: whole or not at all, and nobody waits for them."""

from __future__ import annotations

import threading

import pytest

from kvserver.peer import codec
from kvserver.peer.dial import upgrade
from kvserver.peer.identity import SNAPSHOTS_PATH
from tests.kvserver.peer.members import Taker, append, cluster, is_up, snapshot_message, url_of
from tests.support.processes import refusing_port
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.usefixtures("transport")]


async def test_snapshot_transfer_arrives_intact_and_does_not_block_peer_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gate = threading.Event()
    write = Taker.write

    def slow(self: Taker, chunk: bytes) -> None:
        assert gate.wait(60)
        write(self, chunk)

    monkeypatch.setattr(Taker, "write", slow)
    async with cluster() as (one, two):
        message = snapshot_message(one, two)
        chunks = [bytes([number]) * 300_000 for number in range(40)]
        done: list[bool] = []
        one.network.send_snapshot(message, iter(chunks), done.append)
        await eventually(lambda: two.takers)
        # While the snapshot transfer is stalled on the receiver's disk, Raft messages must still arrive.
        for index in range(1, 6):
            one.network.send([append(one, two, index, b"beside")])
            await eventually(lambda index=index: len(two.messages) == index)
        assert not done
        assert not two.installed
        gate.set()
        await eventually(lambda: done)
        assert done == [True]
        assert two.takers[0].chunks == chunks
        assert two.takers[0].is_durable
        assert two.installed == [message]


async def test_snapshot_transfer_fails_when_the_receiver_declines_it() -> None:
    async with cluster() as (one, two):
        two.takes_snapshots = False
        done: list[bool] = []
        one.network.send_snapshot(snapshot_message(one, two), iter([b"x"]), done.append)
        await eventually(lambda: done)
        assert done == [False]
        assert not two.installed


async def test_sending_a_snapshot_to_an_unknown_member_reports_failure() -> None:
    async with cluster() as (one, two):
        message = snapshot_message(one, two)
        message.to_id = 99
        done: list[bool] = []
        one.network.send_snapshot(message, iter([b"x"]), done.append)
        await eventually(lambda: done)
        assert done == [False]


@pytest.mark.parametrize("ending", ["closed", "too few chunks"])
async def test_incomplete_snapshot_transfer_is_aborted_and_not_installed(ending: str) -> None:
    async with cluster() as (one, two):
        stream, _ = await upgrade(two.url, SNAPSHOTS_PATH, one.identity.headers(2), one.credentials)
        await stream.write(codec.MessageEncoder().encode(snapshot_message(one, two)))
        await stream.write(codec.encode_frame(codec.CHUNK, b"one"))
        await eventually(lambda: two.takers and two.takers[0].chunks)
        if ending == "closed":
            stream.close()
        else:
            await stream.write(codec.encode_frame(codec.END, (2).to_bytes(8, "little")))
        await eventually(lambda: two.takers[0].is_aborted)
        assert not two.takers[0].is_durable
        assert not two.installed
        stream.close()


async def test_snapshot_is_sent_to_the_reachable_peer_url() -> None:
    async with cluster() as (one, two):
        one.network.set_peers({2: (url_of(refusing_port()), two.url)})
        await eventually(lambda: is_up(one, two))
        done: list[bool] = []
        one.network.send_snapshot(snapshot_message(one, two), iter([b"x"]), done.append)
        await eventually(lambda: done)
        assert done == [True]
