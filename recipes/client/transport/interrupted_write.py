"""Waits for the response to a write whose thread was interrupted while it drove a direct connection.

An interrupt can leave the connection's HTTP/2 state inconsistent, so that state is not used. Instead, the thread keeps
a record that is right at every instruction: whether it has sent the request, and every byte that it has received since.
The frame headers in those bytes show whether the response has begun, which servers send only once the write has ended.

A closed connection or a reset stream proves nothing, because a proxy may still forward the request.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextvars import Context

from kvserver.wire.frames import HEAD, HEADERS

RECEIVE_BYTES = 32768
"""More than a TLS record, so no data stays in the TLS layer, where polling would miss it."""


class WriteRecord:
    """What a thread has sent and received for one write.

    Attributes:
        is_sent: Set directly before the system call that sends the request. Python handles no signal in between.
        received: The buffer of each read, added before that read. The last one is still padded with zeros if the
            thread was interrupted before it had cut it to size.
    """

    __slots__ = ("is_sent", "received")

    def __init__(self) -> None:
        self.is_sent = False
        self.received: list[bytearray] = []


class ResponseWait:
    """Reads a connection on the running loop until a stream's response begins, and then closes it.

    Attributes:
        ended: Done at that response, or else after ``timeout``.
    """

    def __init__(self, sock: socket.socket, stream_id: int, record: WriteRecord, timeout: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket = sock
        self._stream_id = stream_id
        self._unparsed = b""
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self._deadline = self._loop.call_later(timeout, self._end, context=Context())
        if sock.fileno() >= 0:
            self._loop.add_reader(sock, self._read)
        self._scan(b"".join(record.received))
        if record.received and len(record.received[-1]) == RECEIVE_BYTES:
            # The caller was interrupted before it truncated the last buffer to the bytes received, so the unparsed rest
            # is only zero padding.
            self._unparsed = b""

    def _read(self) -> None:
        try:
            data = self._socket.recv(RECEIVE_BYTES)
        except (BlockingIOError, ssl.SSLWantReadError):
            return
        except OSError:
            data = b""
        if data:
            self._scan(data)
        else:
            self.close()

    def _scan(self, data: bytes) -> None:
        data = self._unparsed + data
        position = 0
        while position + HEAD.size <= len(data):
            length_and_type, _, stream_id = HEAD.unpack_from(data, position)
            length, kind = divmod(length_and_type, 256)
            if kind == HEADERS and stream_id == self._stream_id:
                self._end()
                return
            if position + HEAD.size + length > len(data):
                break
            position += HEAD.size + length
        self._unparsed = data[position:]

    def close(self) -> None:
        """Close the connection. Without a response, the wait still lasts until its timeout."""
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket)
            self._socket.close()

    def _end(self) -> None:
        self._deadline.cancel()
        self.close()
        self.ended.set_result(None)
