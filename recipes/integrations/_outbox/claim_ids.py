"""The ids under which an inbox claims messages and jobs. They are digests, short enough for any database index."""

from __future__ import annotations

from collections.abc import AsyncIterator

from recipes._core.live_scan import live_scan
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.integrations._outbox.rows import digest
from recipes.jobs.queue.consuming.dead_letter_hook import read_dead_item
from recipes.jobs.queue.dead_ids import original_id
from recipes.jobs.queue.debounce import is_debounced
from recipes.jobs.queue.job import QueueItem
from recipes.jobs.queue.keys import DEAD, id_in, queue_base
from recipes.pubsub.keys import TopicKeys


def job_claim_id(namespace: str, queue: str, job_id: str) -> str:
    """Return the id under which an inbox claims a job. It stays the same if the job's dead letter is renamed."""
    return digest(namespace, "queue", queue, original_id(job_id))


def debounced_call(job_claim: str, item: QueueItem) -> tuple[str, int] | None:
    """Return the claim id and the time (Unix ms) of a debounced job's latest call, or None for any other job.

    Each call needs its own claim id, because a further call changes a waiting job's arguments but not its id.
    """
    if not is_debounced(item.id) or item.enqueued_at is None:
        return None
    called_ms = round(item.enqueued_at.timestamp() * 1000)
    return digest(job_claim, called_ms, item.value.hex()), called_ms


def message_claim_id(namespace: str, topic: str, group: str, message_id: str) -> str:
    """Return the id of the claim that a consumer group makes for a message."""
    return digest(namespace, "group", f"{topic}/{group}", message_id)


async def dead_letter_claims(client: Client, name: str, group: str) -> AsyncIterator[str]:
    """Yield the claim ids of the dead letters of a topic's group, or of a queue if ``group`` is empty."""
    namespace = to_text(client.namespace)
    if group:
        prefix, _, _ = TopicKeys(name).dead_letters(group)
        async for letter in live_scan(client, prefix, None, keys_only=True):
            yield message_claim_id(namespace, name, group, letter.key.removeprefix(prefix).partition("/")[0])
        return
    async for letter in live_scan(client, queue_base(name) + DEAD, None, keys_only=True):
        claim_id = job_claim_id(namespace, name, id_in(letter.key))
        item = await read_dead_item(client, letter.key) if is_debounced(id_in(letter.key)) else None
        call = None if item is None else debounced_call(claim_id, item)
        yield claim_id if call is None else call[0]
