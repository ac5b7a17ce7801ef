"""The sequence of leaders that ``Election.observe`` yields, compared with a simple twin."""

from __future__ import annotations

import random

import pytest

from kvserver.errors import Code
from kvserver.proto import kv_pb2
from recipes import Client, ClientError, Election, Leader
from recipes._core.mirror.prefix_mirror import Change
from recipes.client.types import KeyValue
from recipes.locks.election import _Observer
from tests.recipes.locks.harness import Harness, result

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


class History:
    """Random changes to an election's keys, and the leaders that they produce."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.leaders: list[tuple[bytes, int] | None] = [None]
        self._keys: dict[bytes, kv_pb2.KeyValue] = {}
        self._revision = 0

    def next_revision(self) -> list[Change]:
        self._revision += 10
        keys = self.rng.sample([b"x/a", b"x/b", b"x/c", b"x/d"], self.rng.randint(1, 2))
        changes = [self._change(key, self._revision + index) for index, key in enumerate(keys)]
        candidates = [item for item in self._keys.values() if item.lease]
        first = min(candidates, key=lambda item: item.create_revision, default=None)
        leader = None if first is None else (first.key, first.mod_revision)
        if leader != self.leaders[-1]:
            self.leaders.append(leader)
        return changes

    def _change(self, key: bytes, revision: int) -> Change:
        old = self._keys.pop(key, None)
        if old is None or self.rng.random() < 0.6:
            created = revision if old is None else old.create_revision
            lease = self.rng.choice([0, 7, 7])
            self._keys[key] = kv_pb2.KeyValue(key=key, create_revision=created, mod_revision=revision, lease=lease)
        return Change(key, old, self._keys.get(key), self._revision)


async def test_observer_reports_the_leader_after_each_revision_once() -> None:
    client = Client("127.0.0.1:1")
    for seed in range(30):
        history = History(seed)
        observer = _Observer(client, b"x/")
        observer._changed([])
        for _ in range(10):
            observer._changed([change for _ in range(history.rng.randint(1, 3)) for change in history.next_revision()])
        seen = [leader and (leader.item.raw_key, leader.item.mod_revision) for leader in observer._queue]
        assert seen == history.leaders, seed


async def test_observe_skips_a_key_without_a_lease_and_closes_its_watch(harness: Harness) -> None:
    await harness.data("x")
    key = await harness.competitor("x", "ada")
    leaders = Election(harness.kv, "x").observe()
    leader = await result(anext(leaders))
    assert (leader.key, leader.value) == (key, b"ada")
    await leaders.aclose()
    assert harness.watched == []


async def test_observe_raises_the_error_that_ended_its_watch(harness: Harness) -> None:
    leaders = Election(harness.kv, "x").observe()
    assert await result(anext(leaders)) is None
    harness.fail_watches(ClientError(Code.PERMISSION_DENIED, "permission denied"))
    with pytest.raises(ClientError, match="permission denied"):
        await result(anext(leaders))


async def test_leaders_are_equal_if_their_keys_are() -> None:
    def leader(value: bytes) -> Leader:
        return Leader(KeyValue(kv_pb2.KeyValue(key=b"x/a", value=value, create_revision=7), 0))

    assert len({leader(b"ada"), leader(b"ada"), leader(b"bob")}) == 2
    assert leader(b"ada") != leader(b"bob")
    assert leader(b"ada") != b"ada"
    assert repr(leader(b"ada")) == "Leader(b'ada', fencing_token=7)"
