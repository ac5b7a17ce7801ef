"""Pauses and resumes queues. Consumers only check whether the pause key exists; its value is for operators."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass
from datetime import UTC, datetime

from recipes._base.arguments import plain_name
from recipes.client.client import Client
from recipes.client.txn import CreateRevision, Get, Put
from recipes.client.types import KeyValue
from recipes.jobs.queue.keys import CLAIMS, HONOURS_PAUSE, IDLE_CONSUMERS, PAUSED, queue_base

NAMED_CONSUMERS_MAX = 5
"""How many consumers of earlier releases a warning names."""


@dataclass(frozen=True, slots=True)
class Pause:
    """A queue's pause.

    Attributes:
        since: When it began, or None if another program wrote the key.
        by: Who paused the queue, or "".
    """

    since: datetime | None = None
    by: str = ""

    @classmethod
    def decode(cls, item: KeyValue | None) -> Pause | None:
        """Parse a pause key. Any value pauses the queue."""
        if item is None:
            return None
        try:
            record = json.loads(item.value)
            return cls(datetime.fromtimestamp(record["since"], UTC), str(record["by"]))
        except (ValueError, KeyError, TypeError, OverflowError, OSError):
            return cls()

    @property
    def description(self) -> str:
        """The state as listings show it."""
        return "paused" if self.since is None else f"paused since {self.since:%Y-%m-%dT%H:%M:%SZ}"


async def pause(client: Client, queue: str, by: str) -> Pause | None:
    """Pause a queue. If it is paused already, change nothing and return that pause."""
    key = _pause_key(queue)
    record = json.dumps({"since": int(time.time()), "by": by})
    result = await client.txn(when=[CreateRevision(key) == 0], then=[Put(key, record)], otherwise=[Get(key)])
    return None if result.succeeded else Pause.decode(result.range(0).first)


async def resume(client: Client, queue: str) -> bool:
    """Resume a queue, and return whether it was paused."""
    return (await client.delete(_pause_key(queue))).deleted > 0


async def old_consumers(client: Client, queue: str) -> str:
    """Name the busy and idle consumers that ignore a pause. Return "" if there are none."""
    base = queue_base(queue)
    found = await client.txn(then=[Get(base + CLAIMS, prefix=True), Get(base + IDLE_CONSUMERS, prefix=True)])
    claims = {_text(item).rpartition(" ")[0] or _text(item) for item in found.range(0) if _is_old(item)}
    owners = sorted(claims | {_text(item) for item in found.range(1) if _is_old(item)})
    names = ", ".join(owners[:NAMED_CONSUMERS_MAX])
    if len(owners) > NAMED_CONSUMERS_MAX:
        names += f" and {len(owners) - NAMED_CONSUMERS_MAX} more"
    return names


def _pause_key(queue: str) -> str:
    return queue_base(plain_name("queue", queue)) + PAUSED


def _text(item: KeyValue) -> str:
    return item.value.decode(errors="replace")


def _is_old(item: KeyValue) -> bool:
    _, space, last = _text(item).rpartition(" ")
    return not (space and last.startswith(HONOURS_PAUSE))
