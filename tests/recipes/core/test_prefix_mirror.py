"""What a mirror reads after an outage."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Client
from recipes._core import prefix_mirror
from recipes._core.file_cache import State
from recipes._core.prefix_mirror import Mirror
from recipes.client.internals import core_of

pytestmark = pytest.mark.asyncio

SECONDS = 30


class ObservedMirror(Mirror):
    """Counts its listings, and reports when a check after an outage has ended."""

    def __init__(self, client: Client) -> None:
        super().__init__(client, b"mirrored/", on_change=lambda changes: None)
        self.listings = 0
        self.checked = asyncio.Event()

    async def _list(self) -> tuple[State, int]:
        self.listings += 1
        return await super()._list()

    async def _recheck(self) -> None:
        await super()._recheck()
        self.checked.set()


@pytest.mark.parametrize("is_wrong", [False, True])
async def test_resumed_mirror_lists_again_only_if_its_keys_differ(
    kv: Client, is_wrong: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    monkeypatch.setattr(prefix_mirror, "PROMPT_SECONDS", SECONDS)
    for name in ("b", "a", "c"):
        await kv.put(f"mirrored/{name}", "value")
    mirror = ObservedMirror(kv)
    await mirror.start()
    async with kv.watch("other"), asyncio.timeout(SECONDS):  # the mirror's watch runs too: same stream, older
        if is_wrong:
            mirror.state.clear()
        core_of(kv).channel.drop()
        await mirror.checked.wait()
    await mirror.close()
    assert (mirror.listings, len(mirror.state)) == (1 + is_wrong, 3)
