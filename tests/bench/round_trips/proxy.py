"""A proxy that adds the latency of a long network path."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from recipes.testing.proxy import CHUNK_BYTES, FaultProxy


class DelayProxy(FaultProxy):
    """Delays the bytes in each direction by half of a round trip, without limiting the bandwidth."""

    def __init__(self, target: str, round_trip_seconds: float) -> None:
        super().__init__(target)
        self._delay = round_trip_seconds / 2

    async def _pump(self, source: asyncio.StreamReader, *rest: Any) -> None:
        delayed = asyncio.StreamReader()
        self._start(self._delay_bytes(source, delayed))
        await super()._pump(delayed, *rest)

    async def _delay_bytes(self, source: asyncio.StreamReader, delayed: asyncio.StreamReader) -> None:
        loop = asyncio.get_running_loop()
        # Treat a connection reset like the end of the stream.
        with suppress(OSError):
            while data := await source.read(CHUNK_BYTES):
                loop.call_later(self._delay, delayed.feed_data, data)
        loop.call_later(self._delay, delayed.feed_eof)
