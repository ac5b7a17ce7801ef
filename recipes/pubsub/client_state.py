"""What all topics and subscribers of one client share, including those of its namespaced views.

:class:`ConfirmedMessages` is not a part of :class:`ClientState`, for two reasons. Every publish reads that record
straight from the client's core, and creating the record also subscribes it to the client's watches.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any
from weakref import WeakSet, WeakValueDictionary, ref

from kvserver.proto.rpc_pb2 import ResponseHeader
from recipes._core.problems import ProblemReporter
from recipes._runtime.event_loops.loop_bypass import to_loop
from recipes._runtime.lifecycle import start_detached
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.core import Core
from recipes.client.lease_clock import now
from recipes.client.retry import Retry
from recipes.client.transport.store_identity import StoreMark, is_restored_between
from recipes.client.txn import Get
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_policy import RetentionPolicy

logger = get_logger(__name__)

RECENT_SECONDS = 60.0
"""How long a revision is used as the starting point. The history after an older one may be long, or compacted."""

TOPICS_MAX = 1000
"""A client remembers its last message in at most this many topics. It keeps the most recently used topics."""

PROBLEM_SECONDS = 3600.0
"""How long the problem stays reported. A time limit is needed, as nothing shows that the messages were resent."""

REPLAY_READS_MAX = 8
"""How many subscribers read a page concurrently. A server rejects requests while 128 MiB of responses are unread."""

REPLAY_BYTES = 32 * 1024 * 1024
"""The target size of the pages of all replaying subscribers together."""


@dataclass(slots=True)
class ClientState:
    """The pub/sub state of one client. It lives as long as the client's core.

    Attributes:
        recent: A revision that the store has reached, and the time at which the client saw it.
        recorded: The retention policies that the client has stored, by namespace and topic.
        has_read_limits: Whether a publisher has made the client's first read of a topic's limits.
        budgets: The budget of the replaying subscribers on each event loop.
        most_advanced: For each watched range, the shared watch that is furthest ahead. Others join it once caught up.
    """

    recent: tuple[int, float] = (0, 0.0)
    recorded: dict[tuple[bytes, str], RetentionPolicy] = field(default_factory=dict)
    has_read_limits: bool = False
    budgets: WeakValueDictionary[asyncio.AbstractEventLoop, ReplayBudget] = field(default_factory=WeakValueDictionary)
    most_advanced: WeakValueDictionary[object, Any] = field(default_factory=WeakValueDictionary)

    def join_replay(self, reader: object) -> ReplayBudget:
        """Return the budget of the running event loop, with ``reader`` among its readers."""
        budget = self.budgets.setdefault(asyncio.get_running_loop(), ReplayBudget())
        budget.readers.add(reader)
        return budget


def state_of(client: Client) -> ClientState:
    """Return a client's state, which the first call creates."""
    core = client._core
    # Two threads may make the first call concurrently, and setdefault() is atomic.
    state: ClientState = core.pubsub or vars(core).setdefault("pubsub", ClientState())
    return state


class _LastMessage:
    """The last message that this client has successfully published to a topic."""

    __slots__ = ("key", "keys", "namespace", "offset", "problem")

    def __init__(self, client: Client, keys: TopicKeys) -> None:
        self.namespace = client.namespace
        self.keys = keys
        self.problem = ProblemReporter(client, logger, "messages_erased", f"topic {keys.name!r}")
        self.key = ""
        self.offset = 0

    async def check(self, core: Core) -> bool:
        """Report the message if it was erased. Return whether the store still has it at its offset."""
        keys = self.keys
        client = Client(namespace=self.namespace, _core=core)
        reads = [
            Get(self.key, prefix=True, keys_only=True),
            Get(keys.floor),
            Get(keys.buckets, prefix=True, keys_only=True),
        ]
        found = await Retry(logger, f"topic {keys.name}").call(lambda: client.txn(then=reads))
        if (message := found.range(0).first) is not None:
            return message.mod_revision == self.offset
        if keys.gone(found.range(1).first, found.range(2)) < self.offset:
            self.problem.report(
                "the store was restored or replaced, which erased the messages that this process published since the "
                f"backup, up to offset {self.offset}",
                "publish them again unless they were handled, or send them through an outbox, which does that itself",
                seconds=PROBLEM_SECONDS,
            )
        return False


def note_revision(client: Client, revision: int) -> None:
    """Remember a revision that the store has just reached."""
    state_of(client).recent = revision, now()


async def recent_revision(client: Client, key: str, timeout: float | timedelta | None) -> int:
    """Return a revision that the store reached a short time ago; reads ``key`` if none is known."""
    revision, seen_at = state_of(client).recent
    if not revision or now() - seen_at > RECENT_SECONDS:
        revision = (await client.range(key, count_only=True, timeout=timeout)).revision
        note_revision(client, revision)
    return revision


class ConfirmedMessages:
    """Remembers the last message that one client has published to each topic.

    This class reports the messages that a restore has erased. Only their publisher knows that the store had accepted
    them.

    A client remembers its last message in each topic. The response to a publish, or a watch, may show that the store
    was replaced. The client then asks the new store for the remembered messages. A store that was migrated without loss
    still has them, or has a record that they were trimmed, so nothing is reported.

    This is a hot path, which the ``publish`` benchmark covers.

    Attributes:
        mark: The cluster's ID and the highest offset.
    """

    def __init__(self, core: Core) -> None:
        self.mark: StoreMark | ResponseHeader = StoreMark()
        self._newest: _LastMessage | None = None
        self._core = ref(core)
        # This has the last confirmed message by namespace and topic. The least recently used topic comes first.
        self._last: dict[tuple[bytes, str], _LastMessage] = {}
        self._unchecked: list[_LastMessage] = []

    def add(
        self, client: Client, keys: TopicKeys, key: str, mark: StoreMark | ResponseHeader, revision_before: int
    ) -> bool:
        """Remember a published message, and return whether to call :meth:`start_check`. Safe on any thread.

        Args:
            key: The message's key, without its metadata.
            mark: The cluster's ID, if the response had it, and the message's offset.
            revision_before: The highest offset before the message was sent, or 0 if it may be a duplicate.
        """
        is_replaced = mark.revision <= revision_before or is_restored_between(self.mark, mark)
        if is_replaced:
            self._set_aside()
        if mark.revision > self.mark.revision:
            self.mark = mark if mark.cluster_id else StoreMark(self.mark.cluster_id, mark.revision)
        last = self._newest
        if last is None or last.keys is not keys:
            self._newest = last = self._use(client, keys)
        if mark.revision > last.offset:
            last.key = key
            last.offset = mark.revision
        return is_replaced

    def _use(self, client: Client, keys: TopicKeys) -> _LastMessage:
        """Return a topic's entry, and make it the most recently used one."""
        topic = client.namespace, keys.name
        messages = self._last
        messages[topic] = last = messages.pop(topic, None) or _LastMessage(client, keys)
        last.keys = keys
        if len(messages) > TOPICS_MAX:
            for oldest in list(messages)[: TOPICS_MAX // 10]:
                messages.pop(oldest, None)
        return last

    def _set_aside(self) -> None:
        messages, self._last = self._last, {}
        self._unchecked += messages.values()
        self._newest = None
        self.mark = StoreMark()

    def after_replacement(self) -> None:
        """Check the remembered messages after a watch found the store replaced. Call this on the client's loop."""
        self._set_aside()
        self._start_task()

    async def start_check(self) -> None:
        """Check in the background whether the new store has the messages that the replaced one had accepted."""
        await to_loop()
        self._start_task()

    def _start_task(self) -> None:
        messages, self._unchecked = self._unchecked, []
        if messages and (core := self._core()) is not None:
            core.unfinished.adopt(start_detached(_check(core, messages), name="recipes-erased", log_failure=False))


async def _check(core: Core, messages: list[_LastMessage]) -> None:
    for message in sorted(messages, key=lambda message: message.offset, reverse=True):
        # Check the newest message first. If the restored backup has it, the backup has all earlier messages too.
        if await message.check(core):
            return


def start_recording(core: Core) -> ConfirmedMessages:
    """Create and return a client's record of its published messages. The first publish calls this."""
    # Two threads may publish their first messages concurrently, and setdefault() is atomic.
    confirmed: ConfirmedMessages = vars(core).setdefault("confirmed_messages", ConfirmedMessages(core))
    core.watches.on_store_replaced = confirmed.after_replacement
    return confirmed


class ReplayBudget:
    """The budget of one client on one event loop. It exists for as long as a subscriber refers to it.

    This class limits how much a client's subscribers read at once when many replay together, as when browsers
    reconnect.

    Without these limits, the subscribers' pages would make the server reject the application's other requests.

    Attributes:
        turns: Held while a page is read.
        readers: The subscribers that are replaying.
    """

    def __init__(self) -> None:
        self.turns = asyncio.Semaphore(REPLAY_READS_MAX)
        self.readers: WeakSet[object] = WeakSet()

    @property
    def page_bytes(self) -> int:
        """The page size in bytes for each replaying subscriber: an equal share of the budget."""
        return REPLAY_BYTES // max(1, len(self.readers))
