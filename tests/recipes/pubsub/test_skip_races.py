"""An operator retries a dead letter, and skips it again, while its shard's commit or a watch event is in flight."""

from __future__ import annotations

import asyncio

import pytest
import pytest_asyncio

from recipes.pubsub.consumer_group.controls import Controls
from recipes.pubsub.consumer_group.dead_letters import DeadLetters
from tests.recipes.pubsub.groups import KEYS
from tests.recipes.pubsub.shards import REVIVED, SKIPS, count_keys, put_messages, put_revived, soon
from tests.support.waiting import eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest_asyncio.fixture
async def following(kv, owner):
    """Start the shard with real controls. Cancel the task to keep their later changes from the shard."""
    owner.controls = Controls(kv, KEYS, "billing", lambda: owner.shard.apply_controls())
    await owner.start_and_read()
    task = asyncio.create_task(owner.controls.run())
    await soon(owner.controls.loaded.wait())
    yield task
    task.cancel()
    await asyncio.wait([task])


async def skip(owner, message):
    """Store a skip request, and wait until the member has it."""
    written = await owner.kv.put(SKIPS + message.id, str(message.offset))
    # Wait for the revision and not for the key, which the shard's commit can delete again between two polls.
    await eventually(lambda: owner.controls._mirror.revision >= written.revision)


async def retry(owner):
    """Retry the only dead letter, and wait until the shard has read it."""
    page = owner.network.hold("range", is_applied=True)
    assert await DeadLetters(owner.kv, KEYS, "billing").revive([], None) == 1
    await page.arrival()
    in_flight = owner.network.in_flight
    page.proceed.set()
    await eventually(lambda: owner.network.in_flight < in_flight)


async def assert_is_skipped(owner, message):
    await eventually(owner.letters)
    await owner.idle()
    assert [letter.message for letter in await owner.letters()] == [message]
    assert (await count_keys(owner.kv, SKIPS), await count_keys(owner.kv, REVIVED)) == (0, 0)
    assert owner.take() is None


async def test_delayed_commit_does_not_delete_a_newer_request(kv, owner, following):
    [message] = await put_messages(kv, 0)
    owner.shard.failed(await owner.next(), "unwanted", final=True)
    await owner.idle()
    commit = owner.network.hold("commit")
    await skip(owner, message)
    stored = asyncio.create_task(owner.shard.stored())
    await commit.arrival()

    page = owner.network.hold("range")
    await DeadLetters(kv, KEYS, "billing").revive([], None)
    await skip(owner, message)
    commit.proceed.set()
    await soon(stored)
    assert await count_keys(kv, SKIPS) == 1
    page.proceed.set()
    await assert_is_skipped(owner, message)


async def test_delayed_response_does_not_make_the_shard_forget_a_newer_request(kv, owner, following):
    [message] = await put_messages(kv, 0)
    await owner.offer()
    response = owner.network.hold("commit", is_applied=True)
    await skip(owner, message)
    await response.arrival()

    await retry(owner)
    await skip(owner, message)
    response.proceed.set()
    await assert_is_skipped(owner, message)


async def test_second_retry_is_delivered_although_the_response_to_its_letter_is_delayed(kv, owner, following):
    [message] = await put_messages(kv, 0)
    owner.shard.done(await owner.next())
    await owner.idle()
    await put_revived(kv, message)
    delivered = await owner.next()
    response = owner.network.hold("commit", is_applied=True)
    owner.shard.failed(delivered, "unwanted", final=True)
    await response.arrival()

    await retry(owner)
    response.proceed.set()
    assert await owner.next() == message


async def test_deleted_request_does_not_hit_a_retry_while_the_watch_of_the_controls_lags(kv, owner, following):
    [message] = await put_messages(kv, 0)
    await owner.offer()
    commit = owner.network.hold("commit")
    await skip(owner, message)
    following.cancel()
    await asyncio.wait([following])
    commit.proceed.set()
    await assert_is_skipped(owner, message)

    await retry(owner)
    await owner.idle()
    assert await owner.letters() == []
    assert await owner.next() == message
