"""What a mirror reads after an outage."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Client
from recipes._core.mirror import prefix_mirror
from recipes._core.mirror.file_cache import State
from recipes._core.mirror.prefix_mirror import Mirror

pytestmark = pytest.mark.asyncio

SECONDS = 30


class BusyMirror(Mirror):
    """A key changes during each of its listings, and a running watch reports that before the listing ends."""

    def __init__(self, client: Client) -> None:
        self.changed = asyncio.Event()
        self.checked = asyncio.Event()
        super().__init__(client, b"mirrored/", on_change=lambda changes: self.changed.set())

    async def _list(self) -> tuple[State, int]:
        listing = await super()._list()
        if self._subscription is not None:
            self.changed.clear()
            await self._client.put("mirrored/busy", "value")
            if not self._subscription.paused:
                await self.changed.wait()
        return listing

    async def _recheck(self) -> None:
        await super()._recheck()
        self.checked.set()


async def test_resumed_mirror_of_a_busy_prefix_finds_a_key_that_its_watch_missed(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    await kv.put("mirrored/missed", "value")
    mirror = BusyMirror(kv)
    await mirror.start()
    # Once this watch has started, so has the mirror's, which was requested earlier on the same stream.
    async with kv.watch("other"), asyncio.timeout(SECONDS):
        mirror.state.clear()
        kv._core.channel.drop()
        await mirror.checked.wait()
        assert kv.namespace + b"mirrored/missed" in mirror.state
        # Wait for the write that was made during the second listing.
        while mirror.state[kv.namespace + b"mirrored/busy"].version < 2:
            mirror.changed.clear()
            await mirror.changed.wait()
    await mirror.close()
