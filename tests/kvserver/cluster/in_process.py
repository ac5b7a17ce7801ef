"""Runs joining servers, or only their join channel, in the test's process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

from kvserver.cluster.bootstrap.join_channel import ChannelServer, Json
from kvserver.cluster.bootstrap.join_tokens import JoinToken, Verifier
from kvserver.config import Config
from kvserver.server import Server
from kvserver.web.listener import Listener
from tests.kvserver.cluster.machines import JoiningProcess

TOKEN = JoinToken(1_000_000)


@asynccontextmanager
async def starting(*configs: Config) -> AsyncIterator[tuple[list[Server], asyncio.Future[list[None]]]]:
    """Start servers concurrently; yield them, and the future of their starts."""
    servers = [Server(config) for config in configs]
    tasks = [asyncio.create_task(server.start()) for server in servers]
    try:
        yield servers, asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        for server in servers:
            await server.stop()


@asynccontextmanager
async def serving(machines: Iterable[JoiningProcess]) -> AsyncIterator[list[Server]]:
    servers = [Server(machine.config()) for machine in machines]
    try:
        await asyncio.gather(*(server.start() for server in servers))
        yield servers
    finally:
        await asyncio.gather(*(server.stop() for server in servers))


@asynccontextmanager
async def answering(folder: Path, verifier: Verifier) -> AsyncIterator[tuple[str, list[Json], ChannelServer]]:
    heard: list[Json] = []

    async def answer(request: Json, token: Verifier, host: str) -> Json:
        heard.append(request)
        return {"echo": request["ask"], "token": token.id}

    answerer = ChannelServer(folder, lambda: [JoinToken(0).verifier(), verifier], answer)
    listener = Listener("listen-peer-urls", ["http://127.0.0.1:0"], grpc=None, http=None, join=answerer.take)
    listener.bind()
    listener.start()
    try:
        yield listener.urls[0], heard, answerer
    finally:
        listener.close()
        await answerer.close()
