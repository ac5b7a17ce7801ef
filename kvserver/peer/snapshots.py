"""Snapshot transfer between members, over a dedicated connection per snapshot.

A snapshot can be gigabytes, but it delays neither heartbeats and appends, which use another connection, nor the loop:
the sender produces one chunk per iteration, and the receiver writes on a thread. The receiver reads a chunk only after
writing the previous one, so its disk sets the pace through TCP backpressure, and the state is serialized lazily.

The stream is a Raft message describing the snapshot, the chunks, and an end frame with the chunk count. The receiver
then confirms that the snapshot is durable, or returns an error. An incomplete stream is discarded.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from collections.abc import Iterator
from concurrent.futures import Executor
from functools import partial

from tornado.iostream import IOStream

from kvserver import limits
from kvserver.errors import KvError
from kvserver.node.core.transport import Receiver
from kvserver.peer import codec
from kvserver.peer.codec import PeerProtocolError
from kvserver.raft import Message

log = logging.getLogger(__name__)

_COUNT = struct.Struct("<Q")
_UNWANTED = "the snapshot is not needed now"


class SnapshotRefusedError(Exception):
    """The receiver rejected the snapshot. The message gives the reason."""


async def _read_frame(stream: IOStream) -> tuple[int, bytes]:
    async with asyncio.timeout(limits.PEER_SNAPSHOT_PAUSE_SECONDS):
        length, kind, crc = codec.HEADER.unpack(await stream.read_bytes(codec.HEADER.size))
        codec.check_header(length, kind)
        payload = await stream.read_bytes(length) if length else b""
    codec.check_payload(kind, payload, crc)
    return kind, payload


async def _write(stream: IOStream, frame: bytes) -> None:
    async with asyncio.timeout(limits.PEER_SNAPSHOT_PAUSE_SECONDS):
        await stream.write(frame)


async def send(stream: IOStream, message: Message, chunks: Iterator[bytes]) -> int:
    """Send a snapshot over an upgraded stream, and return its size in bytes.

    Raises:
        SnapshotRefusedError: the receiver rejected the snapshot.
        StreamClosedError, TimeoutError, PeerProtocolError: the stream failed.
    """
    await _write(stream, codec.MessageEncoder().encode(message))
    count = size = 0
    for chunk in chunks:
        if chunk:
            await _write(stream, codec.encode_frame(codec.CHUNK, chunk))
            count += 1
            size += len(chunk)
        # Yield to the event loop explicitly, because a write that completes immediately does not.
        await asyncio.sleep(0)
    await _write(stream, codec.encode_frame(codec.END, _COUNT.pack(count)))
    kind, payload = await _read_frame(stream)
    if kind == codec.ERROR:
        _, error = codec.decode_response(kind, payload)
        raise SnapshotRefusedError(str(error))
    if kind != codec.DONE:
        raise PeerProtocolError(f"unexpected frame of kind {kind}: expected a snapshot acknowledgement")
    return size


async def receive(stream: IOStream, from_id: int, to_id: int, receiver: Receiver, disk: Executor) -> None:
    """Receive a snapshot from an upgraded stream, and report the outcome to the sender.

    Raises:
        StreamClosedError, TimeoutError, PeerProtocolError: the stream failed; partial data is discarded.
        OSError, StorageFailedError: the snapshot could not be written; the sender sees the transfer fail.
    """
    kind, payload = await _read_frame(stream)
    if kind != codec.MESSAGE:
        raise PeerProtocolError(f"unexpected frame of kind {kind}: expected the start of a snapshot")
    message = codec.decode_message(payload, from_id, to_id)
    if message.snapshot is None:
        raise PeerProtocolError("the first message of a snapshot transfer has no snapshot metadata")
    sink = receiver.receive_snapshot(message)
    if sink is None:
        await _write(stream, codec.encode_response(0, KvError(_UNWANTED)))
        return
    run = partial(asyncio.get_running_loop().run_in_executor, disk)
    try:
        count = size = 0
        while True:
            kind, payload = await _read_frame(stream)
            if kind != codec.CHUNK:
                break
            await run(sink.write, payload)
            count += 1
            size += len(payload)
        if kind != codec.END or payload != _COUNT.pack(count):
            raise PeerProtocolError(f"invalid end of snapshot after {count} chunks: frame of kind {kind}")
        await run(sink.commit)
    except BaseException:
        await asyncio.shield(run(sink.abort))
        raise
    log.info("received the snapshot at index %d from member %x, %d bytes", message.snapshot.index, from_id, size)
    receiver.install_snapshot(message)
    await _write(stream, codec.encode_frame(codec.DONE, b""))
