"""One interface to a group, a named channel and a room, for the tests of what they have in common."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import socketio
from engineio.packet import Packet

from recipes import Client
from recipes._runtime.event_loops.background import background_loop
from recipes._runtime.event_loops.cross_thread import run_on_loop
from recipes.integrations.django.channels import ChannelLayer
from recipes.integrations.socketio import AsyncManager
from tests.support.waiting import SECONDS_MAX


class Peer:
    """What one web process has. Peers share nothing but the store."""

    client: Client

    async def join(self) -> None:
        """Become a receiver."""

    async def send(self, value: object) -> None:
        raise NotImplementedError

    async def _receive(self) -> Any:
        raise NotImplementedError

    async def receive(self, count: int = 1) -> list[Any]:
        async with asyncio.timeout(SECONDS_MAX):
            return [await self._receive() for _ in range(count)]

    async def close(self) -> None:
        await run_on_loop(self.client.close(), background_loop())


class Named(Peer):
    """Uses the named channel ``jobs``."""

    channel = "jobs"

    def __init__(self, **options: Any) -> None:
        self.layer = ChannelLayer(**options)
        self.client = self.layer._router.get()._client

    async def send(self, value: object) -> None:
        await self.layer.send(self.channel, {"value": value})

    async def _receive(self) -> Any:
        return (await self.layer.receive(self.channel))["value"]


class Group(Named):
    """Uses the group ``lobby``."""

    async def join(self) -> None:
        self.channel = await self.layer.new_channel()
        await self.layer.group_add("lobby", self.channel)

    async def send(self, value: object) -> None:
        await self.layer.group_send("lobby", {"value": value})

    async def close(self) -> None:
        if (reader := self.layer._router.get()._reader) is not None:
            background_loop().call_soon_threadsafe(reader.task.cancel)
        await super().close()


class Room(Peer):
    """Uses the room ``lobby`` of a real Socket.IO server, whose one client has a queue in place of a socket."""

    def __init__(self, **options: Any) -> None:
        self.manager = AsyncManager(**options)
        self.client = self.manager._host.get()._client

    async def join(self) -> None:
        self._packets: asyncio.Queue[Any] = asyncio.Queue()
        server = socketio.AsyncServer(async_mode="asgi", client_manager=self.manager)
        server.eio.send_packet = self._record
        await server.eio.handlers["connect"]("socket", {})
        await server.eio.handlers["message"]("socket", "0")
        await server.enter_room((await self._next_packet())["sid"], "lobby")

    async def _record(self, _: str, packet: Packet) -> None:
        self._packets.put_nowait(packet.data)

    async def _next_packet(self) -> Any:
        packet = socketio.packet.Packet(encoded_packet=await self._packets.get())
        for _ in range(packet.attachment_count):
            packet.add_attachment(await self._packets.get())
        return packet.data

    async def send(self, value: object) -> None:
        await self.manager.emit("news", value, room="lobby")

    async def _receive(self) -> Any:
        return (await self._next_packet())[1]

    async def close(self) -> None:
        if self.manager.server is not None:
            self.manager.thread.cancel()
            await asyncio.wait([self.manager.thread])
        await super().close()


class Site(AsyncExitStack):
    """Creates peers in one namespace, and closes them."""

    def __init__(self, namespace: str) -> None:
        super().__init__()
        self._defaults = {"namespace": namespace, "timeout": SECONDS_MAX, "expiry": 600}

    def peer(self, kind: type[Peer], endpoints: str | None, **options: Any) -> Any:
        peer = kind(endpoints=endpoints, **self._defaults | options)
        self.push_async_callback(peer.close)
        return peer

    async def receiver(self, kind: type[Peer], endpoints: str | None, **options: Any) -> Any:
        peer = self.peer(kind, endpoints, **options)
        await peer.join()
        return peer
