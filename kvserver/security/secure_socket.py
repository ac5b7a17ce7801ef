"""An encrypted connection that is used like a plain non-blocking socket.

So HTTP, the messages between members and snapshot transfers need not know of TLS. Only gRPC has a faster way, which
begins with :meth:`SecureSocket.release`.
"""

from __future__ import annotations

import asyncio
import socket
import weakref
from functools import partial
from typing import TYPE_CHECKING

from kvserver.security.handshake_throttle import turns_of
from kvserver.security.tls_connection import RECORD_BYTES_MAX, TlsMachine

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

_RECEIVED_BYTES = 3 * RECORD_BYTES_MAX
"""What is read at one go. With the part of a record that came before it makes at most 64 KiB, which every reader takes:
nothing may be left here decrypted, since the descriptor would not tell of it."""
_SLICE_BYTES = 8 * RECORD_BYTES_MAX
"""What is encrypted at one go: more would wait encrypted when the peer reads slowly."""


class SecureSocket(socket.socket):
    """A TLS connection with the behaviour of a socket that does not block.

    What :meth:`send` did not take has to be given to it again next, which is what senders do anyway: a part of it may
    be encrypted already.

    Args:
        sock: the connected socket; this object owns the connection from now on.
        machine: its TLS.
    """

    def __init__(self, sock: socket.socket, machine: TlsMachine) -> None:
        super().__init__(sock.family, sock.type, sock.proto, fileno=sock.detach())
        self.setblocking(False)
        self._machine: TlsMachine | None = machine
        self._read_ahead = b""
        self._unsent = b""
        self._unsent_of = 0
        self._finished = False
        machine.abort = weakref.WeakMethod(self.abort)

    @property
    def machine(self) -> TlsMachine:
        """The TLS of the connection, as long as it is this object's."""
        assert self._machine is not None
        return self._machine

    # -- handshake ------------------------------------------------------------------------------------------------

    async def shake_hands(self, patience_seconds: float, received: bytes = b"") -> None:
        """Complete the handshake.

        Args:
            patience_seconds: how long to wait for the peer, in all. Waiting for one's own turn does not count: that is
                not the peer's fault.
            received: what was read with :meth:`receive`.

        Raises:
            OSError: it failed; ``ssl.SSLError`` when the two sides do not agree, ``TimeoutError`` when the peer is
                slow.
        """
        loop = asyncio.get_running_loop()
        turns = turns_of(loop)
        has_begun = False
        while not await turns.take(partial(self._step, received), has_begun=has_begun):
            has_begun = True
            began = loop.time()
            async with asyncio.timeout(patience_seconds):
                received = await self.receive()
            patience_seconds -= loop.time() - began
            if not received:
                raise ConnectionResetError("the connection was closed during the TLS handshake")
        # The first request may come with the last message of the handshake.
        self._read_ahead = self.machine.decrypt(b"")

    def _step(self, received: bytes) -> bool:
        """Go on with the handshake, up to some milliseconds of computing; return whether it is complete."""
        machine = self.machine
        try:
            return machine.shake_hands(received)
        finally:
            output = machine.output()
            if output:
                super().send(output)  # a few kilobytes at the beginning, which every socket takes

    async def receive(self) -> bytes:
        """Wait for the next bytes, and return them as they come: encrypted. Only for the handshake."""
        while True:
            try:
                return super().recv(_RECEIVED_BYTES)
            except BlockingIOError:
                await self.wait_readable()

    async def wait_readable(self) -> None:
        """Wait until something comes."""
        loop = asyncio.get_running_loop()
        ready = loop.create_future()
        number = self.fileno()
        loop.add_reader(number, _resolve, ready)
        try:
            await ready
        finally:
            loop.remove_reader(number)

    # -- reading --------------------------------------------------------------------------------------------------

    def recv(self, buflen: int = 4 * RECORD_BYTES_MAX, flags: int = 0) -> bytes:
        """Return what has come, decrypted; empty at the end of the stream.

        Args:
            buflen: at least 64 KiB; what does not fit waits for the next call, and the descriptor does not tell.
            flags: none are known.

        Raises:
            BlockingIOError: nothing, or no complete record.
        """
        data = self._read_ahead
        if not data:
            if self._finished:
                return self._discard()
            machine = self.machine
            if machine.is_ended:
                return b""
            data = super().recv(_RECEIVED_BYTES)
            if not data:
                return b""  # cut off without a farewell, as many clients do
            data = machine.decrypt(data)
            if not data:
                if machine.is_ended:
                    return b""
                raise BlockingIOError
        self._read_ahead = data[buflen:]
        return data[:buflen]

    def recv_into(self, buffer: WriteableBuffer, nbytes: int = 0, flags: int = 0) -> int:
        """Read into a buffer; see :meth:`recv`."""
        view = memoryview(buffer)
        data = self.recv(nbytes or len(view))
        view[: len(data)] = data
        return len(data)

    def unread(self, data: bytes) -> None:
        """Let the next read begin with these bytes. Whoever takes the socket over has to read before it waits."""
        self._read_ahead = data + self._read_ahead

    def _discard(self) -> bytes:
        """Pass over what still comes after the end of what is sent; nobody decrypts it any more."""
        if super().recv(_RECEIVED_BYTES):
            raise BlockingIOError
        return b""

    # -- writing --------------------------------------------------------------------------------------------------

    def send(self, data: ReadableBuffer, flags: int = 0) -> int:
        """Send what the kernel takes, and return how much of the data that is.

        Raises:
            BlockingIOError: nothing.
        """
        if self._finished:
            raise BrokenPipeError("the connection has ended")
        view = memoryview(data)
        size = len(view)
        sent = 0
        try:
            while sent < size:
                sent += self._send_slice(view[sent : sent + _SLICE_BYTES])
        except BlockingIOError:
            if not sent:
                raise
        return sent

    def _send_slice(self, data: memoryview) -> int:
        """Encrypt and send; what is left is sent first next time, when the same data comes again."""
        if self._unsent:
            encrypted, size = self._unsent, self._unsent_of
        else:
            encrypted, size = self.machine.encrypt(data), len(data)
        taken = 0
        try:
            taken = super().send(encrypted)
        finally:
            self._unsent, self._unsent_of = encrypted[taken:], size
        if self._unsent:
            raise BlockingIOError
        return size

    # -- end ------------------------------------------------------------------------------------------------------

    def dup(self) -> SecureSocket:
        """Return the connection with a descriptor of its own; this object can only be closed then, and says nothing."""
        machine, self._machine = self.machine, None
        plain = socket.socket(self.family, self.type, self.proto, fileno=socket.dup(self.fileno()))
        other = SecureSocket(plain, machine)
        other._read_ahead, other._unsent, other._unsent_of = self._read_ahead, self._unsent, self._unsent_of
        other._finished = self._finished
        return other

    def release(self) -> tuple[socket.socket, TlsMachine, bytes]:
        """Return the plain socket, its TLS, and what was decrypted and not read yet; this object is empty then."""
        machine, self._machine = self.machine, None
        return socket.socket(self.family, self.type, self.proto, fileno=self.detach()), machine, self._read_ahead

    def finish(self) -> None:
        """Tell the peer that nothing more will be sent, which it could not tell from a cut connection otherwise."""
        if self._finished or self._machine is None:
            return
        self._finished = True
        farewell = self._machine.farewell()
        if farewell and not self._unsent:
            try:
                super().send(farewell)
            except OSError:
                pass  # the peer has gone, or does not read: it learns of the end by the closed connection

    def abort(self) -> None:
        """Drop the connection: its user reads the end of the stream next, and closes it."""
        self._finished, self._read_ahead = True, b""
        try:
            self.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # it has ended already

    def close(self) -> None:
        """End the connection in order."""
        if self.fileno() >= 0:
            self.finish()
        super().close()


def _resolve(ready: asyncio.Future[None]) -> None:
    if not ready.done():
        ready.set_result(None)
