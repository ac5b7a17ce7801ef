"""What all topics and subscribers of one client share, including those of its namespaced views.

The record of confirmed messages is separate (:mod:`recipes.pubsub.erased_messages`), for two reasons. Every publish
reads that record straight from the client's core, and creating the record also subscribes it to the client's watches.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

from recipes.client.client import Client
from recipes.pubsub.replay_budget import ReplayBudget
from recipes.pubsub.retention_policy import RetentionPolicy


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
